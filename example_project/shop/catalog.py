"""Imports products from a CSV file, with one task for each row."""

import csv
import io

from django import forms

from django_dhara import TaskResult, batch
from example_project.shop.tasks import close_import, import_product

MAX_BYTES = 1_000_000
EXAMPLE = "name,price\n" + "".join(f"Tea no. {number},{number}.90\n" for number in range(1, 201))


class ImportForm(forms.Form):
    file = forms.FileField(label="CSV file", help_text="It needs the columns “name” and “price”.")

    def clean_file(self) -> list[dict[str, str]]:
        """Return the rows of the file. Each task checks its own row, so a bad row does not stop the others."""
        file = self.cleaned_data["file"]
        if file.size > MAX_BYTES:
            raise forms.ValidationError(f"The file is larger than {MAX_BYTES:,} bytes. Split it into several files.")
        try:
            reader = csv.DictReader(io.StringIO(file.read().decode("utf-8-sig").replace("\0", "")), restval="")
            rows = list(reader)
        except (UnicodeDecodeError, csv.Error):
            raise forms.ValidationError("The file cannot be read. Save it as CSV with the encoding UTF-8.") from None
        if not {"name", "price"} <= set(reader.fieldnames or ()):
            raise forms.ValidationError("The first line must name the columns “name” and “price”.")
        if not rows:
            raise forms.ValidationError("The file has no products.")
        # Otherwise the row “Tea,4,90” would set the price to 4.
        if row := next((row for row in rows if any(row.get(None, ()))), None):
            raise forms.ValidationError(f"The row of “{row['name']}” has too many commas. Write a price as 4.90.")
        return rows

    def start_import(self) -> TaskResult[int]:
        calls = (import_product.bind(row["name"], row["price"]) for row in self.cleaned_data["file"])
        return batch(calls, then=close_import.bind(), when="ended")
