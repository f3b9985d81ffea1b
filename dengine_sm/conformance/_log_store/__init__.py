"""The kit for the stores of shared logs, which tests the clauses of `dengine_sm.log.store`.

suite.py        LogStoreTests, the class to inherit from
installed.py    LogStoreTests, applied to an installed plugin
subject.py      the store under test, and the secrets among its options
trial.py        one run of a check, with its scratch logs and the connections to them
records.py      STORE-1 to STORE-6
blobs.py        STORE-7
membership.py   STORE-8 and STORE-9
waiting.py      STORE-10
isolation.py    STORE-11
network.py      STORE-12
proxy.py        the TCP proxy with which STORE-12 cuts connections
size.py         SIZE
nodes.py        NODES
calls.py        the calls of a store into which NODES injects faults
agent.py        what each process of NODES does
"""
