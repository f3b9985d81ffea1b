"""No module of the plugin imports itself through others, not even by `import_module`."""

import re
from graphlib import TopologicalSorter
from pathlib import Path

import dengine_sm_rocksdb


def test_the_modules_have_no_cycle():
    files = Path(dengine_sm_rocksdb.__file__).parent.glob("*.py")
    named = {
        file.stem: re.findall(r"dengine_sm_rocksdb\.(\w+)", file.read_text()) for file in files
    }

    order = [*TopologicalSorter(named).static_order()]

    assert order.index("options") < order.index("_limits") < order.index("on_rocksdict")
