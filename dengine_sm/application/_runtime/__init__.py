"""Evaluates calls and deploys on the stored rows, and applies their effects."""
