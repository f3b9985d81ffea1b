"""Names what PyInstaller cannot find: modules that are imported by name, data files and plugins."""

from pathlib import Path

from PyInstaller.utils.hooks import collect_data_files, collect_submodules, is_package

import dengine_sm
from dengine_sm._base.installation import installed_entry_points, metadata_path

# Only the conformance kit uses these packages, and it cannot run in a bundle, which has no
# interpreter.
excludedimports = ["pytest", "_pytest", "hypothesis", "jinja2"]

_root = Path(dengine_sm.__file__).parent
_files = [path.relative_to(_root.parent).with_suffix("") for path in _root.rglob("*.py")]
_modules = [".".join(path.parts).removesuffix(".__init__") for path in _files]
hiddenimports = [name for name in _modules if not name.startswith("dengine_sm._pyinstaller")]
datas = collect_data_files("dengine_sm")

for _point in installed_entry_points("dengine_sm"):
    if _point.dist is not None:
        hiddenimports += collect_submodules(_point.module)
        datas += collect_data_files(_point.module) if is_package(_point.module) else []
        _metadata = metadata_path(_point.dist)
        datas.append((str(_metadata), _metadata.name))
