"""The HTTP statuses that every response is compared with. `HTTPStatus` makes a Python call for each member it reads."""

OK = 200
MULTIPLE_CHOICES = 300
BAD_REQUEST = 400
NOT_FOUND = 404
TOO_MANY_REQUESTS = 429
INTERNAL_SERVER_ERROR = 500
