"""Every value in a command that flota prints goes through `shell_words`.

The scan follows f-strings, `+`, `join`, conditions and the variables of one function. It does not follow calls.
"""

import ast
import re
from collections import defaultdict
from pathlib import Path

import pytest

from flota.cli.main import COMMANDS

ROOT = Path(__file__).resolve().parents[2]
FOLDERS = ("flota", "manager", "overlay", "stacks", "worker")
# Their tables hold templates for `str.format`, which gets quoted values or flota's own words.
WITH_TEMPLATES = {
    "flota/terminal/habits.py",
    "flota/terminal/next_steps.py",
    "flota/base/condition_codes.py",
}
# They quote commands that flota runs itself, or the command of a container.
WITH_SHLEX = {
    "flota/cli/commands/run.py",
    "flota/admin/provisioning/ssh.py",
    "flota/client/connection/ssh.py",
    "flota/dashboard/services/service_details.py",
    "flota/integrations/git.py",
    "flota/lab/machine.py",
    "flota/specs/messages/command_lines.py",
    "stacks/compose/canonical/simple_values.py",
    "worker/calls/reboots.py",
}
START = (
    rf"(?<![\w/.-])(?:flota (?!version|daemon at)(?:{'|'.join(COMMANDS)})|flota(?= \0 (?:rm|create) )"
    "|docker (?:compose|context|image|inspect|logs|network|ps|pull|restart|rm|save|service|stack|start|stop"
    "|update|volume)|sudo|ufw allow|rm -[a-z]+|ssh -[a-z]|ssh-keygen|ssh-copy-id|systemctl|journalctl|firewall-cmd"
    "|apt(?:-get)? install|git (?:clone|-C)|kill -[A-Z]+|chown|chmod|rsync|^ --[a-z-]+)(?= )"
)
# A command ends at punctuation, or at a word with which the sentence goes on.
END = r"[;`()\n]|[,.:] | (?:and|or|on|first|before|shows|has|is|removes|boots|to(?! any)) "
COMMAND = re.compile(rf"{START}(?:(?!{END}).)*")
UNQUOTED = "\0"
# Most functions name no program, and are skipped.
PROGRAM = re.compile(r'(?:flota|docker|ufw|rm|git|kill)[ "]|sudo|ssh|ctl|firewall-cmd|apt|chown|chmod|rsync|" --|shlex')


def printed(node, variables):
    """Return the text of an expression, with UNQUOTED for each value that is not quoted."""
    match node:
        case ast.Constant(value):
            return str(value)
        case ast.JoinedStr(parts):
            return "".join(printed(part, variables) for part in parts)
        case ast.FormattedValue(value) | ast.Starred(value) | ast.GeneratorExp(value) | ast.ListComp(value):
            return printed(value, variables)
        case ast.BinOp(left, ast.Add(), right):
            return printed(left, variables) + printed(right, variables)
        case ast.BinOp(ast.Constant(str(text)), ast.Mod()):
            return text.replace("%s", UNQUOTED)
        case ast.BinOp(ast.Constant(str(text)), ast.Mult()):
            return text
        case ast.IfExp(_, one, other):
            return either([one, other], variables)
        case ast.Call(ast.Name("shell_words" | "own_program")):
            return "VALUE"
        case ast.Call(ast.Name("offer"), [command]):
            return printed(command, variables) + "\n"
        case ast.Call(ast.Attribute(ast.Constant(str(separator)), "join"), [words]):
            listed = words.elts if isinstance(words, ast.List | ast.Tuple) else [words]
            return separator.join(printed(word, variables) for word in listed)
        case ast.Name(name) if name.isupper():
            return name
        case ast.Name(name) if name in variables:
            return either(variables[name], {**variables, name: []})
    return UNQUOTED


def either(nodes, variables):
    texts = [printed(node, variables) for node in nodes]
    return ("\n" if any(map(COMMAND.search, texts)) else "").join(texts)


def unquoted_lines(source, *, templates=False, shlex=False):
    lines, source_lines = set(), source.split("\n")
    for top in ast.parse(source).body:
        for statement in top.body if isinstance(top, ast.ClassDef) else [top]:
            if not PROGRAM.search("\n".join(source_lines[statement.lineno - 1 : statement.end_lineno])):
                continue
            nodes, variables = list(ast.walk(statement)), defaultdict(list)
            for node in nodes:
                match node:
                    case ast.Assign([ast.Name(name)], value) | ast.AugAssign(ast.Name(name), _, value):
                        variables[name].append(value)
            for node in nodes:
                match node:
                    case ast.Call(ast.Attribute(ast.Name("shlex"), "quote" | "join")) if not shlex:
                        lines.add(node.lineno)
                        continue
                    case ast.Constant(str(text)) if not templates and "{" in text:
                        text = re.sub(r"(?<![{$%])\{[a-z_0-9]*\}", UNQUOTED, text)
                    case ast.JoinedStr() | ast.BinOp() | ast.Call(ast.Attribute(_, "join")):
                        text = printed(node, variables)
                    case _:
                        continue
                if UNQUOTED in text and any(UNQUOTED in command for command in COMMAND.findall(text)):
                    lines.add(node.lineno)
    return sorted(lines)


@pytest.mark.parametrize(
    "code",
    [
        'f"see why: flota service logs {VALUE}"',
        '"sudo rm -r " + VALUE',
        '" ".join(["docker", "stop", VALUE])',
        'flag = f"--node {VALUE}"; f"flota volume rm {flag} data"',
    ],
)
def test_the_scan_tells_an_unquoted_value_from_a_quoted_one(code):
    assert unquoted_lines(f"def advice(name): {code.replace('VALUE', 'name')}")
    assert not unquoted_lines(f"def advice(name): {code.replace('VALUE', 'shell_words(name)')}")


@pytest.mark.parametrize("code", ['"flota node rm {}".format(name)', '"flota node rm %s" % name', "shlex.quote(name)"])
def test_the_scan_finds_other_ways_to_format(code):
    assert unquoted_lines(code)


@pytest.mark.slow
def test_no_module_formats_an_unquoted_value_into_a_command():
    found = []
    for file in (file for folder in FOLDERS for file in (ROOT / folder).glob("**/*.py") if "_pb2" not in file.name):
        name, source = str(file.relative_to(ROOT)), file.read_text()
        # flota/ links to the other folders.
        if file.resolve() != file or name.startswith("stacks/examples/") or not PROGRAM.search(source):
            continue
        lines = unquoted_lines(source, templates=name in WITH_TEMPLATES, shlex=name in WITH_SHLEX)
        found += [f"{name}:{line}" for line in lines]
    assert not found, "\n".join(found)


def test_no_page_puts_an_unquoted_value_into_a_command():
    for page in (ROOT / "flota/dashboard/templates").glob("*.html"):
        text = re.sub(r"\{\{.*?\}\}", lambda value: "" if "|shell_words" in value[0] else UNQUOTED, page.read_text())
        assert not [one for one in COMMAND.findall(text.replace("<", "\n")) if UNQUOTED in one], page.name
