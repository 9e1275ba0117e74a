"""The failover drills: the mixed profile on the cluster in deploy/patroni, with faults that hit its leader.

    python -m tests.chaos.cluster

Files:

    network.py   the addresses of the nodes, and the namespaces in which one can be cut off
    node.py      the processes of one machine: etcd, Patroni and PostgreSQL
    patroni.py   three nodes and HAProxy, in place of the single server
    stage.py     the run itself
    verdict.py   the rules and figures that drills add to those of the mixed profile

The faults are in `faults/cluster.py`, and the probes that show when work resumes in `mixed/capabilities/probes.py`.
"""
