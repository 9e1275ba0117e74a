"""Reads the forms of a page, and sends them as a browser without JavaScript would."""

from html.parser import HTMLParser
from typing import NamedTuple
from urllib.parse import urljoin


class Press(NamedTuple):
    """The request that pressing a button sends."""

    label: str
    address: str
    data: dict

    def send(self, client, *, follow=True, **values):
        return client.post(self.address, self.data | values, follow=follow)


class _Reader(HTMLParser):
    def __init__(self):
        super().__init__()
        self.forms, self.buttons = {}, []
        self.form = self.button = self.select = self.area = None

    def handle_starttag(self, tag, attrs):
        attrs = dict(attrs)
        if tag == "form":
            self.form = self.forms[attrs.get("id") or len(self.forms)] = {"attrs": attrs, "data": {}}
        elif tag == "button" and attrs.get("type") == "submit" and "disabled" not in attrs:
            self.buttons.append(button := {"attrs": attrs, "form": self.form, "label": ""})
            self.button = button
        elif self.form:
            self._read_field(tag, attrs, self.form["data"])

    def _read_field(self, tag, attrs, data):
        if tag == "input" and "name" in attrs:
            if attrs.get("type") not in ("checkbox", "radio") or "checked" in attrs:
                data.setdefault(attrs["name"], []).append(attrs.get("value") or "")
        elif tag == "select":
            self.select = attrs["name"]
        elif tag == "option" and self.select and ("selected" in attrs or self.select not in data):
            data[self.select] = [attrs["value"]]
        elif tag == "textarea":
            self.area = data[attrs["name"]] = [""]

    def handle_endtag(self, tag):
        if name := {"textarea": "area", "form": "form", "button": "button", "select": "select"}.get(tag):
            setattr(self, name, None)

    def handle_data(self, data):
        if self.button:
            self.button["label"] += data
        elif self.area:
            self.area[0] += data.removeprefix("\n")


def presses(response):
    """What each button of a page's POST forms would send."""
    reader = _Reader()
    reader.feed(response.text)
    for button in reader.buttons:
        attrs = button["attrs"]
        form = reader.forms[attrs["form"]] if "form" in attrs else button["form"]
        if form["attrs"].get("method") == "post":
            target = attrs.get("formaction") or form["attrs"].get("action", "")
            own = {attrs["name"]: [attrs["value"]]} if "name" in attrs else {}
            address = urljoin(response.wsgi_request.get_full_path(), target)
            yield Press(" ".join(button["label"].split()), address, form["data"] | own)


def find_press(response, label):
    found = [each for each in presses(response) if each.label.startswith(label)]
    assert found, f"no button {label!r} among {[each.label for each in presses(response)]}"
    return min(found, key=lambda each: len(each.label))


def press(client, response, label, **values):
    """Press the button whose text begins with `label`, after entering `values`."""
    return find_press(response, label).send(client, **values)
