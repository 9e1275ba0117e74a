"""Fills a queue quickly."""

_FILL = """
INSERT INTO dhara_task (id, backend, queue, function, payload)
SELECT gen_random_uuid(), 'default', 'default', 'tests.app.tasks.count',
       jsonb_build_object('args', jsonb_build_array('task ' || n), 'kwargs', '{{}}'::jsonb)
FROM generate_series(1, {count}) AS n
"""
