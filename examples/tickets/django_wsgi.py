"""The `wsgi.py` of the Django project. In `examples/`, run `gunicorn -w 3 tickets.django_wsgi:app`.

Only web workers and `runserver` import this file, so other management commands stay clients. With
`--preload`, the master would import it instead; then call `serve()` in a hook, as
`gunicorn_conf.py` does.
"""

from tickets.django_app import app, shop

__all__ = ["app"]

shop.serve()
