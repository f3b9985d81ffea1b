"""Copies of the recipes for imports and partitions, which their users have copied too.

`partitions.py` tells a missing partition from another machine's data by the text of an error.
"""

import os
from pathlib import Path

from import_csv import Books, import_file
from partitions import Partitions
from scripts import raises
from support.polling import until
from urls import url_of

from dengine_sm import ConfigError, connect

os.environ["BANKS"] = "data/bank_{}/"
from transfers import Bank, banks


def partitions(location, count):
    return Partitions(lambda where, create: connect(Bank, where, create=create), location, count)


def check_count(location, count):
    for wrong in count - 1, count + 1:
        assert "count" in str(raises(ConfigError, partitions(location, wrong).number_of, "ada"))
    assert "exist" in str(raises(ConfigError, partitions(location, count).create))


rows = "id;customer;day;amount", "1;Zoë;2030-01-31;12,50", "2;Ben;1/2/30;8", "3;Ada;2030-02-01;0"
Path("payments.csv").write_text("\n".join(rows), "utf-8-sig")
with connect(Books, "books/").serve(), connect(Books, "books/") as books:
    assert [import_file(books, Path("payments.csv")) for _ in range(2)] == [2, 2]

banks.create()
check_count(os.environ["BANKS"], 4)
Path("data/bank_4").mkdir()  # an empty directory is no partition
with banks.serve(0, workers=1):
    assert banks.number_of("ada") != banks.number_of("dee")
    banks["ada"].execute(Bank.send, "invoice-17", "ada", "dee", 500)
    until(lambda: banks["dee"].query(Bank.balance, "dee") == 500)
    labels = {one.labels["partition"] for family in banks.collect() for one in family.samples}
    assert labels == {*"0123"}

with url_of("postgres") as url:
    partitions(url + "_{}", 2).create()
    check_count(url + "_{}", 2)
    assert partitions(url + "_{}", 2).number_of("ada") in (0, 1)
