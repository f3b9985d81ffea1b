"""The booking in Django. `django_wsgi.py` shows how to run it."""

from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.http import HttpRequest, HttpResponseNotAllowed, JsonResponse
from django.http.response import HttpResponseBase
from django.urls import path
from pydantic import ValidationError

from dengine_sm import ClientError, CommitLogError, Rejected, connect
from tickets.shop import DATA, Booking, Shop, status_of

shop = connect(Shop, DATA)


def book(request: HttpRequest) -> HttpResponseBase:
    """Book a seat."""
    if request.method != "POST":
        return HttpResponseNotAllowed(["POST"])
    key = request.headers.get("Idempotency-Key", "")
    if not 1 <= len(key) <= 255:
        detail = "expected an Idempotency-Key of 1 to 255 characters"
        return JsonResponse({"detail": detail}, status=422)
    try:
        ticket = shop.once(key).execute(Shop.book, Booking.model_validate_json(request.body))
    except ValidationError as error:
        return JsonResponse({"detail": str(error)}, status=422)
    except (Rejected, ClientError, CommitLogError) as error:
        return JsonResponse({"detail": str(error)}, status=status_of(error))
    return JsonResponse(ticket.model_dump(mode="json"), status=201)


# A project has these in its urls.py, settings.py and wsgi.py.
urlpatterns = [path("tickets", book)]
settings.configure(ROOT_URLCONF=__name__, ALLOWED_HOSTS=["127.0.0.1", "localhost"])
app = get_wsgi_application()
