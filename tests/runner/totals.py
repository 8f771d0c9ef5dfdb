"""Print the CPU time and the flaky tests of the last `make test` and `make test-gate`. `.ci/run` ends with it."""

from tests.runner import records, summary


def main() -> None:
    folders = [records.FOLDER / suite for suite in ("core", "gate")]
    results = records.read(*(file for folder in folders for file in folder.glob("*.jsonl")))
    summary.print_list("CPU time of both suites:", summary.cpu_table(results))
    tests = {result.test for result in results}
    print(f"{len(tests)} tests, {sum(result.cpu_seconds for result in results) / 60:.1f} CPU minutes")
    repeated = records.read(*(folder / "again.jsonl" for folder in folders))
    summary.print_flaky(sorted(result.test for result in repeated if result.outcome == "passed"))


if __name__ == "__main__":
    main()
