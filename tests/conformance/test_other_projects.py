"""pytest loads the kit's plugin in every project, whose files it leaves alone."""

import subprocess
import sys

import pytest

CONFTEST = """
import sys

def pytest_unconfigure():
    from dengine_sm._base.module_digests import _imported

    print("read:", sorted({"early", "late"} & {*_imported}), bool(_imported))
"""


@pytest.mark.parametrize(
    ("between", "expected"),
    [
        ("", "read: [] False"),
        ("from dengine_sm import NodeBuilder", "read: ['early', 'late'] True"),
    ],
)
@pytest.mark.slow
def test_files_are_read_once_a_project_uses_the_package(tmp_path, between, expected):
    files = {"conftest": CONFTEST, "early": "", "late": ""}
    files["test_it"] = f"import early\n{between}\nimport late\ndef test_it(): pass"
    for name, text in files.items():
        (tmp_path / f"{name}.py").write_text(text)

    output = subprocess.check_output([sys.executable, "-m", "pytest"], cwd=tmp_path, text=True)

    assert expected in output
