"""Writes and reads small trees of text files."""


def write(top, files):
    top.mkdir(parents=True, exist_ok=True)
    for name, text in files.items():
        (top / name).parent.mkdir(parents=True, exist_ok=True)
        (top / name).write_text(text)
    return top


def read(top):
    found = {str(file.relative_to(top)): file for file in top.rglob("*") if file.is_file()}
    return {name: file.read_text() for name, file in found.items() if not name.startswith(".flota-")}
