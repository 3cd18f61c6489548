"""Uses the Python client that tests/foreign/openapi generates. The argument is the URL of a member."""

# mypy: disable-error-code="import-not-found"

import io
import sys

from kvd_client import Client
from kvd_client.api.keys import (
    delete_key_by_query,
    get_key,
    list_keys,
    put_key,
    put_key_by_query,
)
from kvd_client.types import File

KEY = "/python//a +%?ü"


def body(value: bytes) -> File:
    return File(payload=io.BytesIO(value))


def main() -> None:
    client = Client(base_url=sys.argv[1])
    for value in (b"\xff\x00", b"", b"blue"):
        revision = put_key.sync(KEY, client=client, body=body(value)).revision
        assert get_key.sync(KEY, client=client).payload.read() == value
    etag = get_key.sync_detailed(KEY, client=client).headers["etag"]
    assert etag == f'"{revision}"'
    for value, status in ((b"red", 200), (b"green", 412)):
        swap = put_key_by_query.sync_detailed(key=KEY, client=client, body=body(value), if_match=etag)
        assert swap.status_code == status, swap
    page = list_keys.sync(key="/python/", client=client)
    assert [(pair.key, pair.value) for pair in page.kvs] == [(KEY, "red")], page
    assert delete_key_by_query.sync(key=KEY, client=client).deleted == 1
    assert get_key.sync(KEY, client=client).status == 404


if __name__ == "__main__":
    main()
