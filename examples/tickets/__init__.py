"""A ticket shop as a web service; docs/applications/web-service.md explains it."""
