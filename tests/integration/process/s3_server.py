"""Runs moto's S3 server with an adjustable clock and quota.

Usage: s3_server.py PORT OFFSET_FILE

OFFSET_FILE contains the number of hours to add to the timestamps of new objects. If the word "full"
follows, the server rejects the nodes' files, but not the objects that a test writes.
"""

import sys
from datetime import timedelta
from pathlib import Path

from moto import server
from moto.s3 import exceptions, models, responses

port, offset_file = sys.argv[1:]
real_now = models.utcnow
settings = lambda: (Path(offset_file).read_text() or "0").split()
models.utcnow = lambda: real_now() + timedelta(hours=int(settings()[0]))
real_put = responses.S3Response._key_response_put


def put(self, *arguments):
    if "full" in settings() and "x-amz-meta-origin" in self.headers:
        raise exceptions.AccessForbidden("the quota is exceeded")
    return real_put(self, *arguments)


responses.S3Response._key_response_put = put
server.main(["-H", "127.0.0.1", "-p", port])
