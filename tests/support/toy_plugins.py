"""Installs small plugins into a directory."""

from pathlib import Path

BACKENDS = """
from dengine_sm.contract import Survives
from dengine_sm.kv import Engine, MemoryEngine, key_value_backend
from dengine_sm.plugins import Backend, hookimpl
{imports}
@hookimpl
def {hook}():
    return [{returned}]
"""


def install(
    site: Path,
    name: str,
    *,
    module: str = "",
    imports: str = "",
    hook: str = "dengine_sm_backends",
    returned: str = "",
) -> None:
    """Put a distribution with one plugin into a directory of `sys.path`."""
    module = module or f"toy_{name}"
    returned = returned or f"key_value_backend({name!r}, MemoryEngine, survives=Survives.NOTHING)"
    source = BACKENDS.format(imports=imports, hook=hook, returned=returned)
    (site / f"{module}.py").write_text(source)
    info = site / f"{module}-1.0.dist-info"
    info.mkdir()
    (info / "METADATA").write_text(f"Metadata-Version: 2.1\nName: {module}\nVersion: 1.0\n")
    (info / "entry_points.txt").write_text(f"[dengine_sm]\n{name} = {module}\n")
