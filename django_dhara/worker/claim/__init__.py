"""The details of claiming; see `worker/claims.py`.

prefetch.py     how many tasks to claim
claim_scope.py  which part of the queue a claim scans
safe_claim.py   claims tasks, even if a row cannot be read
suspects.py     how many tasks to claim that may have killed a worker
listening.py    the session that listens for notifications
standby.py      when a worker in a large group polls instead of listening
"""
