"""A shortened change still shows each of its differences."""

from flota.client.text.excerpts import changed_parts

LINES = "".join(f"echo step {number}\n" for number in range(200))


def test_short_texts_stay_whole() -> None:
    assert changed_parts("a" * 99 + "b", "a" * 99 + "c", 100) == ("a" * 99 + "b", "a" * 99 + "c")


def test_a_difference_within_one_long_word_is_shown() -> None:
    old, new = changed_parts(f"{'a' * 500}b{'a' * 500}", f"{'a' * 500}c{'a' * 500}", 100)
    assert (old, new) == (f"…{'a' * 40}b{'a' * 40}…", f"…{'a' * 40}c{'a' * 40}…")


def test_each_of_several_differences_is_shown() -> None:
    changed = LINES.replace("step 0", "first").replace("step 100", "middle") + "last"
    old, new = changed_parts(LINES, changed, 100)
    assert all(word in new and word not in old for word in ("first", "middle", "last"))
    assert "step 50" not in old + new


def test_an_added_text_and_many_differences_are_limited() -> None:
    old, new = changed_parts("", LINES, 100)
    assert (old, len(new)) == ("", 100)
    assert changed_parts(LINES, LINES.replace("5\n", "x\n").replace("0\n", "y\n"), 100)[1].endswith("20 more changes)")
