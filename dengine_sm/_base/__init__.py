"""Private helpers that every tier uses: codec, clock, platform, input and deprecation."""
