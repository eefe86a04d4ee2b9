"""Runs a test for each language, and prints the line that tests/run reads."""

import pytest
from processes import DRIVERS


@pytest.fixture(params=DRIVERS)
def language(request: pytest.FixtureRequest) -> str:
    return request.param


def pytest_unconfigure(config: pytest.Config) -> None:
    results = config.pluginmanager.get_plugin("terminalreporter").stats
    passed, failed, errors = (len(results.get(name, [])) for name in ("passed", "failed", "error"))
    print(f"{passed} passed, {failed + errors} failed")
