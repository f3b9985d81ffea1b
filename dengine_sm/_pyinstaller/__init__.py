"""The hook for PyInstaller, which finds this directory by the entry point `pyinstaller40`."""


def hook_directories() -> list[str]:
    """Return where PyInstaller looks for `hook-dengine_sm.py`."""
    return [*__path__]
