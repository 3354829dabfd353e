"""These tests import PyTorch, which only `make test-torch` installs. That target fails if it collects no test."""

import importlib.util

collect_ignore_glob = [] if importlib.util.find_spec("torch") else ["*.py"]
