"""Runs the named test modules of this directory, and reports them in the format of deploy/test."""

import sys
import unittest


class Result(unittest.TestResult):
    def addSuccess(self, test: unittest.TestCase) -> None:
        print(f"ok {test.id()}", flush=True)


result = Result()
unittest.defaultTestLoader.loadTestsFromNames(sys.argv[1:]).run(result)
for test, reason in result.skipped:
    print(f"left out: {test.id()}: {reason}")
for test, trace in result.errors + result.failures:
    print(f"FAIL {test.id()}\n{trace}")
sys.exit(not (result.testsRun and result.wasSuccessful()))
