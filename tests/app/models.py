from uuid import uuid4

from django.db import models


class Note(models.Model):
    """A business row."""

    text = models.CharField(max_length=200)


class Effect(models.Model):
    """A record that a task writes when it runs. Several rows for one task mean that it ran more than once."""

    task = models.CharField(max_length=100, db_index=True)
    worker = models.CharField(max_length=100, blank=True)
    at = models.DateTimeField(auto_now_add=True)


class Parcel(models.Model):
    """A business row with a UUID as its primary key."""

    class Size(models.TextChoices):
        SMALL = "S"
        LARGE = "L"

    id = models.UUIDField(primary_key=True, default=uuid4)
    owner = models.CharField(max_length=100, blank=True)


class Seat(models.Model):
    """A business row with a composite primary key."""

    pk = models.CompositePrimaryKey("day", "number")
    day = models.DateField()
    number = models.IntegerField()


class Shelf(models.Model):
    """A business row with text as its primary key, and an ordering of its own."""

    code = models.CharField(primary_key=True, max_length=100)

    class Meta:
        ordering = ("-code",)


class Book(models.Model):
    """A business row with a relation."""

    shelf = models.ForeignKey(Shelf, models.CASCADE, null=True, related_name="books")
    reads = models.IntegerField(default=0)

    class Meta:
        ordering = ("-id",)


class Novel(Book):
    """A business row whose primary key is a one-to-one field."""
