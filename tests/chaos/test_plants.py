"""Most bugs are planted only in slow tests, which would notice late that the code has moved."""

import subprocess
import sys

import pytest

pytestmark = pytest.mark.thorough

CODE = """
import django
django.setup()
from tests.chaos.mixed.plants import PLANTS
for plant, _ in PLANTS.values():
    plant()
"""


def test_each_bug_of_the_mixed_profile_can_be_planted():
    subprocess.run([sys.executable, "-c", CODE], check=True)
