"""Pages as a real browser shows them."""

from __future__ import annotations

import asyncio
import shutil
import subprocess
from pathlib import Path

import pytest


async def page_in_browser(url: str, directory: Path) -> str:
    """Return the markup of a page after its script has run for five virtual seconds."""
    chromium = shutil.which("chromium") or shutil.which("google-chrome")
    if chromium is None:
        pytest.skip("needs chromium or google-chrome")
    browser = await asyncio.create_subprocess_exec(
        *(chromium, "--headless", "--no-sandbox", f"--user-data-dir={directory / 'browser'}"),
        *("--disable-background-networking", "--virtual-time-budget=5000", "--dump-dom", url),
        stdout=subprocess.PIPE,
        stderr=subprocess.DEVNULL,
    )
    return (await browser.communicate())[0].decode()
