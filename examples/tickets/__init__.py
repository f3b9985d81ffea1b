"""A ticket shop as a web service; docs/howto/web-service.md explains it."""
