"""Adds the outcomes that were not clean to pytest's report, including those that etcd shares."""

import pytest


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    for report in terminalreporter.getreports("passed") + terminalreporter.getreports("failed"):
        for name, outcome in report.user_properties:
            terminalreporter.write_line(f"{name}: {outcome}")
