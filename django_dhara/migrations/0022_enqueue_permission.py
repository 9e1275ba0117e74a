from django.db import migrations


class Migration(migrations.Migration):

    dependencies = [
        ('dhara', '0021_run_logs'),
    ]

    # This migration sends no SQL. Django creates the new permission after it.
    operations = [
        migrations.AlterModelOptions(
            name='task',
            options={'permissions': (('cancel_task', 'Can cancel tasks'), ('revive_task', 'Can retry dead and canceled tasks'), ('run_task_now', 'Can make a task run now'), ('move_task', 'Can change the queue and the priority of tasks'), ('snooze_task', 'Can put pending tasks off'), ('enqueue_task', 'Can run tasks by hand'))},
        ),
    ]
