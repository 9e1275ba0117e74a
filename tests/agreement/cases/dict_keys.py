from django_dhara import send, task


@task(takes_context=True)
def restock(context, counts: dict[int, int]):
    stock = context.step("count", lambda: {2: 20})
    context.sleep("pause", 0)
    return {4: repr([counts, stock, context.receive("delivery")])}


def check(site):
    result = restock.enqueue({1: 10})
    send(result, "delivery", {3: 30})
    site.run(result)
    assert result.args == [{1: 10}]
    assert result.return_value == {4: repr([{1: 10}, {2: 20}, {3: 30}])}
