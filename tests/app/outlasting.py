"""Functions that are still at work when their runs end, or that damage the thread on which they run."""

import asyncio
import os
import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

from asgiref.sync import sync_to_async
from django.db import connection, connections, transaction

from django_dhara import task
from django_dhara.errors import SoftTimeout
from tests.app.leaky import wait_for
from tests.app.models import Book, Effect
from tests.app.tasks import amark, mark


def execute(statement, *values):
    with connection.cursor() as cursor:
        cursor.execute(statement, values or None)


def never_return():
    while True:
        with suppress(BaseException):
            time.sleep(600)


def outlast(folder):
    """Ignore the exception that ends the run, and wait until the test creates a file."""
    with suppress(asyncio.CancelledError):
        wait_for("/nowhere")
    wait_for(Path(folder, "go"))


def hold(book, how, program=None):
    """Lock a row, either in a slow statement or in a transaction that is never finished."""
    if program:
        Path(program).write_text(str(subprocess.Popen(["sleep", "600"]).pid))
    if how == "statement":
        execute("UPDATE app_book SET reads = reads + 1 WHERE id = %s RETURNING pg_sleep(600)", book)
    with transaction.atomic():
        execute("UPDATE app_book SET reads = reads + 1 WHERE id = %s", book)
        with transaction.atomic(), connection.cursor() as cursor:
            if how == "copy":
                with cursor.copy("COPY app_note (text) FROM STDIN"):
                    never_return()
            never_return()


@task(backoff=3600)
def hold_row(*args):
    hold(*args)


@task(backoff=3600)
async def ahold_row(*args):
    await sync_to_async(hold)(*args)


@task(backoff=3600)
async def ahold_row_in_helper(*args):
    await asyncio.to_thread(hold, *args)


@task(backoff=3600)
def hold_row_in_pool(*args):
    with ThreadPoolExecutor() as threads:
        threads.submit(hold, *args).result()


@task(atomic=True, takes_context=True, backoff=0, timeout=2)
def hang_once(context, book):
    execute("UPDATE app_book SET reads = reads + 1 WHERE id = %s", book)
    if context.attempt == 1:
        never_return()


def copy_mark(name):
    with connection.cursor() as cursor, cursor.copy("COPY app_effect (task, worker, at) FROM STDIN") as copy:
        copy.write_row([name, "", "now"])


def copy_in_debug_mode(name):
    connection.force_debug_cursor = True
    copy_mark(name)


@task(backoff=3600, timeout=1)
def bill(folder):
    outlast(folder)
    try:
        for _ in range(40):
            try:
                mark("billed")
            except Exception as error:
                mark(type(error).__name__)
    finally:
        mark("cleaned up")


@task(backoff=3600, timeout=1)
def leave_savepoint(folder):
    try:
        with transaction.atomic(), transaction.atomic():
            outlast(folder)
    except asyncio.CancelledError:
        mark("cleaned up")


@task(backoff=3600, timeout=1)
def iterate(folder):
    try:
        with transaction.atomic():
            Book.objects.bulk_create([Book(), Book()])
            for _ in Book.objects.iterator(chunk_size=1):
                outlast(folder)
    except asyncio.CancelledError:
        mark("cleaned up")


@task(backoff=3600, timeout=1)
def swallow(folder):
    outlast(folder)
    for write in (mark, copy_mark, copy_in_debug_mode, lambda name: execute(f"{INSERT} -- SAVEPOINT", name)):
        try:
            write("work")
        except BaseException:
            try:
                raise ValueError from None
            except ValueError:
                mark("handled")
    Path(folder, "ended").touch()


INSERT = "INSERT INTO app_effect (task, worker, at) VALUES (%s, '', now())"


@task(backoff=3600, timeout=2)
def commit_second_half(folder, how):
    """Goes on with its transaction after the first half has been rolled back."""
    connection.ensure_connection()
    try:
        if how == "psycopg":
            with (raw := connection.connection).transaction():
                raw.execute(INSERT, ["first half"])
                outlast(folder)
                raw.execute(INSERT, ["second half"])
        transaction.set_autocommit(False)
        mark("first half")
        outlast(folder)
        mark("refused")
    except asyncio.CancelledError:
        mark("second half")
        transaction.commit()
    finally:
        Path(folder, "ended").touch()


@task(backoff=3600, timeout=2)
def hold_advisory_lock(folder):
    execute("SELECT pg_advisory_lock(77)")
    try:
        with transaction.atomic(), transaction.atomic():
            execute("SELECT pg_sleep(600)")
    except asyncio.CancelledError:
        mark("stopped")
        wait_for(Path(folder, "go"))


@task(backoff=3600, timeout=2)
def work_after_commit(folder):
    with transaction.atomic():
        transaction.on_commit(lambda: wait_for(Path(folder, "go")))
        transaction.on_commit(lambda: mark("callback"))


@task(backoff=3600, timeout=2, atomic=True)
def query_after_completion():
    transaction.on_commit(lambda: execute("SELECT pg_advisory_xact_lock(77)") or mark("callback"))


@task(backoff=3600, timeout=2)
def commit_slowly(folder):
    try:
        with transaction.atomic():
            Book.objects.create(shelf_id="locked")  # the foreign key is checked at the commit
            transaction.on_commit(lambda: mark("callback"))
    except asyncio.CancelledError:
        with transaction.atomic():
            mark("handled")
    Path(folder, "ended").touch()


@task(backoff=3600)
def keep_transaction_on_shared_thread(folder):
    block = transaction.atomic()
    for call in (block.__enter__, lambda: mark("first half"), Path(folder, "open").touch):
        asyncio.run(sync_to_async(call)())
    wait_for(Path(folder, "go"))
    for call in (lambda: mark("second half"), lambda: block.__exit__(None, None, None)):
        asyncio.run(sync_to_async(call)())


@task(backoff=3600)
def query_on_shared_thread(statement):
    asyncio.run(sync_to_async(execute)(statement))
    mark(statement)
    never_return()


@task(timeout=0.2, backoff=lambda error, result: never_return(), max_attempts=2)
def hang_in_backoff():
    never_return()


# Stopping


@task
def clean_up(how):
    try:
        mark("started")
        while True:
            with suppress(Exception):
                execute("SELECT pg_sleep(600)") if how == "query" else time.sleep(0.05)
    finally:
        time.sleep(1)  # stands for a slow cleanup
        note_state()


@task
async def aclean_up(how):
    try:
        await amark("started")
        await (sync_to_async(execute)("SELECT pg_sleep(600)") if how == "query" else asyncio.sleep(600))
    finally:
        await asyncio.sleep(1)
        await asyncio.shield(asyncio.to_thread(note_state))


def note_state():
    execute(INSERT.replace("%s", "(SELECT 'cleaned up while ' || max(state) FROM dhara_task)"))


@task
def return_when_interrupted():
    with suppress(BaseException):
        mark("started")
        wait_for("/nowhere")


@task(takes_context=True)
def skip_work_in_step(context):
    context.step("work", return_when_interrupted.func)


@task(takes_context=True)
def skip_work_before_checkpoint(context):
    return_when_interrupted.func()
    context.save_checkpoint("done")


@task(takes_context=True)
def checkpoint_work_on_other_database(context):
    connections["other"] = other = connections.create_connection("default")
    other.alias = "other"
    connections.settings["other"] = other.settings_dict
    with transaction.atomic("other"):
        Book.objects.using("other").create()
        try:
            mark("started")
            wait_for("/nowhere")
        finally:
            while other.connection.info.transaction_status:
                time.sleep(0.01)
            context.save_checkpoint("done")


@task(backoff=3600)
def run_program(path):
    subprocess.run(["sh", "-c", 'echo $$ > "$0"; exec sleep 600', path], check=True)


@task(backoff=3600)
async def arun_program(path):
    await asyncio.to_thread(run_program.func, path)


@task(soft_timeout=0.3, max_attempts=1)
def wait_in_greenlet(seconds):
    """Like Playwright's synchronous API, which runs an event loop in a second greenlet."""
    from greenlet import getcurrent, greenlet

    def dispatch(caller):
        while True:
            time.sleep(seconds)
            caller.switch()

    dispatcher = greenlet(dispatch)
    try:
        while True:
            dispatcher.switch(getcurrent())
    except SoftTimeout:
        return "the dispatcher is dead" if dispatcher.dead else "stopped"


# Damage


class OwnPool(ThreadPoolExecutor):
    """Its jobs do not know their runs."""


pool = OwnPool(1)


@task(max_attempts=1)
def write(how):
    if how == "asyncio.run":
        asyncio.run(Effect.objects.acreate(task="written"))
    elif how == "pool":
        pool.submit(mark, "written").result()
    else:
        mark("written")


@task(max_attempts=1)
async def awrite(how):
    await asyncio.to_thread(mark, "written")


@task
def read(how):
    if how == "asyncio.run":
        return asyncio.run(Book.objects.acount())
    return pool.submit(Book.objects.count).result() if how == "pool" else Book.objects.count()


@task
def use_own_threads():
    for _ in range(5):
        thread = threading.Thread(target=execute, args=["SELECT 'left behind'"])
        thread.start()
        thread.join()


@task(max_attempts=1)
def leave_loop():
    """Like `sync_playwright().start()` without `stop()`."""
    from greenlet import getcurrent, greenlet

    loop = asyncio.new_event_loop()
    loop.call_soon(getcurrent().switch)
    loop.dispatcher = greenlet(loop.run_forever)
    loop.dispatcher.switch()
    return [os.getpid(), threading.get_native_id()]


@task(max_attempts=1)
async def call_on_thread(name):
    return await sync_to_async(globals()[name].func)()


@task(max_attempts=1)
def say_where():
    mark("written")
    return [os.getpid(), threading.get_native_id()]
