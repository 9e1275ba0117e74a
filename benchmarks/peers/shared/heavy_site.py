"""The imports of a real site, and the function that both queues run on it (W28). Import this after Django's setup."""

# ruff: noqa: F401  # The imports are the workload.
import gc
import os
import time

import boto3
import openpyxl
import pandas as pd
import PIL.Image
import reportlab.platypus
import rest_framework.serializers
import rest_framework.viewsets
import scipy.stats
from django.db import connection

#: The suite holds this lock until each child waits for it, so that no child can run the tasks of a slower one.
_RECORD = "INSERT INTO bench_started (i, at) SELECT %s, %s FROM pg_advisory_xact_lock_shared(28)"


def collect():
    """Run a full garbage collection, and record the id of the process."""
    gc.collect()
    with connection.cursor() as cursor:
        cursor.execute(_RECORD, [os.getpid(), time.time()])
