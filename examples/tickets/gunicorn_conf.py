"""Makes each worker of the Flask application the service. In `examples/`, run this.

gunicorn -c tickets/gunicorn_conf.py --preload -w 3 tickets.flask_app:app
"""


def post_worker_init(worker: object) -> None:
    """Serve until the worker exits. A fork does not inherit that, so each worker calls it."""
    from tickets.flask_app import shop

    shop.serve()
