from tests.support.polling import until

NOT_WITH = dict.fromkeys(["database", "memory"], "run_all() starts no child processes")


def check(site):
    database = site.fixture("database")
    for _ in range(2):
        database.add("anap", "suspect", 600, lost=1)
    site.start()
    until(lambda: database.effects("suspect") == 2)
    assert database.value("SELECT count(DISTINCT worker) FROM app_effect") == 1
