"""What a step measured, the goals, and the Markdown table."""

from typing import NamedTuple

# The goal for planned changes, in seconds without a write.
MAX_PLANNED_GAP = 10
HEADER = (
    "| step | primary before | acknowledged rows | rows lost | longest time without a write | duration |\n"
    "| --- | --- | --- | --- | --- | --- |"
)


class Result(NamedTuple):
    """`lost` counts the rows that some member lacks since this step. `gap` and `duration` are in seconds."""

    planned: bool
    primary: str
    rows: int
    lost: int
    gap: float
    duration: float
    recovered: bool


def row(step: str, result: Result) -> str:
    lost = f"{result.lost:,}" if result.recovered else "not counted"
    return f"| {step} | {result.primary} | {result.rows:,} | {lost} | {result.gap:.1f} s | {result.duration:.0f} s |"


def missed_goals(step: str, result: Result) -> list[str]:
    missed = []
    if result.lost:
        missed.append(f"{step}: acknowledged rows are lost")
    if not result.recovered:
        missed.append(f"{step}: did not finish")
    if result.planned and result.gap > MAX_PLANNED_GAP:
        missed.append(f"{step}: more than {MAX_PLANNED_GAP} s without writes")
    return missed
