import sys
from time import sleep

from django.core.management import BaseCommand

from django_dhara.lifecycle.current import current_run
from django_dhara.run.context import Context
from tests.chaos.mixed.records import recording


class Command(BaseCommand):
    help = "Write a line to each stream, with pauses in which other commands write theirs."

    def add_arguments(self, parser):
        parser.add_argument("title")
        parser.add_argument("--uid")
        parser.add_argument("--code", type=int, help="The exit code of the first run.")

    def handle(self, title, uid, code, **options):
        context = Context(current_run.get())
        with recording(context):
            for write in (self.stdout.write, print, self.stderr.write):
                write(f"{title} {uid} {context.lease}")
                sleep(0.01)
            if code and context.lease == 1:
                sys.exit(code)
