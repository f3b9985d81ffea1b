"""The kit for the stores of shared logs, which tests the clauses of `dengine_sm.log.store`.

suite.py      LogStoreTests, the class to inherit from; `installed.py` applies it to a plugin
subject.py    the store under test, and the secrets among its options
trial.py      what a check works with: scratch logs, and connections to them
records.py    the checks of STORE-1 to STORE-6; `rest.py` has STORE-7 to 9, and NODES
waiting.py    STORE-10; `isolation.py` has STORE-11, and `size.py` SIZE
"""
