"""A command that behaves as its arguments say."""

import sys
import threading
from pathlib import Path

from django.core.management import BaseCommand, CommandError


def touch(path):
    Path(path).touch()
    return path


class Command(BaseCommand):
    def add_arguments(self, parser):
        parser.add_argument("words", nargs="+")
        parser.add_argument("-t", "--times", type=int, default=1)
        parser.add_argument("-l", "--loud", action="store_true", dest="is_loud")
        parser.add_argument("--touch", type=touch)
        parser.add_argument("--noinput", action="store_false", dest="interactive")
        parser.add_argument("--then", choices=["exit", "raise", "ask", "confirm", "print"])
        parser.add_argument("--code", type=int)

    def handle(self, *, words, times, is_loud, then, code, interactive, **options):
        text = " ".join(words) * times
        self.stdout.write(self.style.SUCCESS(text.upper() if is_loud else text))
        if then == "exit":
            sys.exit(code)
        if then == "raise":
            raise CommandError("No luck.", returncode=code)
        if then == "ask" or (then == "confirm" and interactive):
            input("Sure? ")
        if then == "print":
            other = threading.Thread(target=print, args=["from another thread"])
            other.start()
            other.join()
            sys.stdout.write("out\n")
            sys.stderr.buffer.write(b"err \xff\0\n")
