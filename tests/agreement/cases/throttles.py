from django_dhara import Limit, task
from django_dhara.limits.keys import split_key
from django_dhara.models import LimitKey


@task(limits=[Limit(2, name="shared model"), Limit(per="customer", name="fair share")], takes_context=True)
def summarize(context, customer):
    context.throttle(600)


def check(site):
    site.run(result := summarize.enqueue("acme"))
    assert result.state == "COMPLETED"
    if site.runner == "memory":
        keys = summarize.get_backend().throttled_until
    else:
        keys = LimitKey.objects.filter(throttled_until__isnull=False).values_list("key", flat=True)
    names = {split_key(key)[0] for key in keys} & {"shared model", "fair share"}
    assert names == {"shared model"}
