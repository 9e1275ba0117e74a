from django.db import migrations


class Migration(migrations.Migration):
    """Empty, because its help texts are in the migrations that add the fields. Databases have recorded its name."""

    dependencies = [
        ('dhara', '0014_unique_starts'),
    ]
