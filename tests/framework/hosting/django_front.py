"""A Django application in one file. It uses the synchronous client at import, and so before gunicorn forks."""

import os
from typing import Any

from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.http import JsonResponse
from django.urls import path
from tests.framework.hosting.shop import create_shop

shop = create_shop()
client = shop.app.sync_client(timeout_s=100)
orders = client.table(shop.count, "orders", int)
client.publish(shop.view(page="start"))
orders.get("nobody")


def place_order(request: Any, customer: str, number: int) -> Any:
    client.publish(shop.order(customer=customer, number=number))
    return JsonResponse({"pid": os.getpid(), "orders": orders.get(customer, 0)})


urlpatterns = [path("orders/<customer>/<int:number>", place_order)]
settings.configure(ROOT_URLCONF=__name__, ALLOWED_HOSTS=["*"], SECRET_KEY="test")
application = get_wsgi_application()
