"""A strict Content-Security-Policy for the browser tests."""

from django.http import HttpResponse

from tests.support.browser import current_policy


class StrictPolicy:
    def __init__(self, get_response):
        self.get_response = get_response

    def __call__(self, request):
        if request.path == "/favicon.ico":  # a route of Playwright would switch the browser's cache off
            return HttpResponse(status=204)
        response = self.get_response(request)
        response["Content-Security-Policy"] = current_policy()
        return response
