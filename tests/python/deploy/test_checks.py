"""Tests the rules of ./check: which files are checked, and which tests are rerun."""

import os
import shutil
import subprocess
import sys

import pytest

from harness import ROOT

NODE_MODULES = "server/console/node_modules"
CONFIGURATION = [
    ".oxlintrc.json",
    ".python-version",
    ".unchecked-files",
    "mypy.ini",
    "ruff.toml",
    "server/console/tsconfig.json",
    "tests/check-new-files",
    "tests/python/requirements.txt",
    "tests/tool-paths.sh",
]
FAILS_ONCE = """
import pytest
attempts = []
{mark}
def {name}():
    attempts.append(1)
    assert len(attempts) > 1, {message!r}
"""
FLAKY = '@pytest.mark.flaky(reason="it checks a duration")'


def write(root, path, text):
    (root / path).parent.mkdir(parents=True, exist_ok=True)
    (root / path).write_text(text)


def run(root, *command):
    """Returns the exit code and the output of a command that runs in `root`."""
    environment = os.environ | {
        "CARGO_TARGET_DIR": str(root / "target"),
        "PATH": os.path.dirname(sys.executable) + os.pathsep + os.environ["PATH"],
        "PYTHONPATH": str(ROOT / "tests/python"),
    }
    result = subprocess.run(command, cwd=root, env=environment, capture_output=True, text=True)
    return result.returncode, result.stdout + result.stderr


@pytest.fixture
def tree(tmp_path):
    """A repository with the configuration of the checks, and no sources."""
    for path in CONFIGURATION:
        (tmp_path / path).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(ROOT / path, tmp_path / path)
    return tmp_path


def test_new_python_outside_the_tests_is_type_checked(tree):
    source = 'def double(x):\n    return 2 * x\n\n\ncount: int = "one"\n'
    for path in [".ci/prune.py", "tests/python/new.py"]:
        write(tree, path, source)
    assert run(tree, "tests/check-new-files", "python") == (0, "")

    paths = [".ci/new.py", "new-folder/dist/new.py"]
    for path in paths:
        write(tree, path, f"{source}# {path}\n")
    code, output = run(tree, "tests/check-new-files", "python")
    assert code != 0
    for path in paths:
        assert f"{path}:1: error: Function is missing a type annotation" in output
        assert f"{path}:5: error: Incompatible types" in output


def test_all_new_python_is_linted(tree):
    paths = [".ci/new.py", "new-folder/dist/new.py", "tests/python/sql/test_new.py"]
    for path in paths:
        write(tree, path, "import os\n")
    code, output = run(tree, "ruff", "check", "--no-cache", "--output-format=concise", ".")
    assert code != 0
    assert all(f"{path}:1:8: F401" in output for path in paths), output


@pytest.mark.parametrize(
    ("source", "finding"),
    [("debugger;\n", "no-debugger"), ('export const count: number = "one";\n', "TS2322")],
)
def test_new_typescript_is_linted_and_type_checked(tree, source, finding):
    if not (shutil.which("node") and (ROOT / NODE_MODULES / "oxlint").exists()):
        pytest.skip("Oxlint is missing; run ./check console")
    (tree / NODE_MODULES).symlink_to(ROOT / NODE_MODULES)
    write(tree, "server/console/src/main.tsx", source)
    code, output = run(tree, "tests/check-new-files", "typescript")
    assert code == 0, output

    paths = ["server/console/src/new/main.tsx", "server/console/tests/new.ts", "tests/node/new.mts"]
    for path in paths:
        write(tree, path, source)
    code, output = run(tree, "tests/check-new-files", "typescript")
    assert code != 0 and finding in output
    assert all(path in output for path in paths), output


def test_list_of_unchecked_files_only_shrinks():
    paths = (ROOT / ".unchecked-files").read_text().splitlines()[1:]
    assert len(paths) <= 176, "new files must pass the checks"
    assert [path for path in paths if not (ROOT / path).is_file()] == [], "remove these lines"


def run_failing_once(root, mark, path="sql/test_a.py", name="test_select", message="too slow"):
    """Runs a test that passes at its second attempt, with the configuration of this suite."""
    for configuration in ["conftest.py", "pytest.ini"]:
        shutil.copy(ROOT / "tests/python" / configuration, root)
    write(root, path, FAILS_ONCE.format(mark=mark, name=name, message=message))
    return run(root, sys.executable, "-B", "-m", "pytest", "--color=no", path)


def test_marked_test_is_rerun_and_reported(tmp_path):
    code, output = run_failing_once(tmp_path, FLAKY)
    assert code == 0 and "\nRERUN sql/test_a.py::test_select" in output, output


@pytest.mark.parametrize(("mark", "message"), [("", "too slow"), (FLAKY, "a thread panicked")])
def test_unmarked_test_or_panic_is_not_rerun(tmp_path, mark, message):
    code, output = run_failing_once(tmp_path, mark, message=message)
    assert code == pytest.ExitCode.TESTS_FAILED and "RERUN" not in output, output


@pytest.mark.parametrize(
    "mark", ["@pytest.mark.flaky", 'pytestmark = pytest.mark.flaky(reason="slow", reruns=9)']
)
def test_mark_takes_exactly_a_reason(tmp_path, mark):
    code, output = run_failing_once(tmp_path, mark)
    assert code == pytest.ExitCode.USAGE_ERROR and "takes a reason" in output, output


@pytest.mark.parametrize("test", [{"path": "faults/test_a.py"}, {"name": "test_new_leader_writes"}])
def test_mark_is_refused_for_durability_and_failover(tmp_path, test):
    code, output = run_failing_once(tmp_path, FLAKY, **test)
    assert code == pytest.ExitCode.USAGE_ERROR and "never rerun" in output, output
