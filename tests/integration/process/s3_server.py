"""Runs moto's S3 server with an adjustable clock.

Usage: s3_server.py PORT OFFSET_FILE

OFFSET_FILE contains the number of hours to add to the timestamps of new objects.
"""

import sys
from datetime import timedelta
from pathlib import Path

from moto import server
from moto.s3 import models

port, offset_file = sys.argv[1:]
real_now = models.utcnow
models.utcnow = lambda: real_now() + timedelta(hours=int(Path(offset_file).read_text() or 0))
server.main(["-H", "127.0.0.1", "-p", port])
