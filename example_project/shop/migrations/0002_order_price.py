import django.core.validators
from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [("shop", "0001_initial")]

    operations = [
        migrations.AddField(
            model_name="order",
            name="price",
            field=models.DecimalField(
                decimal_places=2, default=0, help_text="Per piece, when the order was placed.", max_digits=8
            ),
            preserve_default=False,
        ),
        migrations.AlterField(
            model_name="product",
            name="name",
            field=models.CharField(unique=True, validators=[django.core.validators.MaxLengthValidator(100)]),
        ),
        migrations.AlterField(
            model_name="product",
            name="price",
            field=models.DecimalField(
                decimal_places=2, max_digits=8, validators=[django.core.validators.MinValueValidator(0)]
            ),
        ),
        # Existing orders get today's price, because the one that they had is not known.
        migrations.RunSQL(
            "UPDATE shop_order SET price = product.price FROM shop_product AS product WHERE product.id = product_id",
            migrations.RunSQL.noop,
        ),
    ]
