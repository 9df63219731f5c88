"""How the facts of two brokers differ after a step."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Self

from .program import RUN, Program, Step, shown
from .runner import Facts, Path

# The rest of a long difference follows from its first facts.
SHOWN_PATHS_MAX = 16


@dataclass(frozen=True)
class Difference:
    # It ends with the step whose facts differ.
    program: Program
    # RabbitMQ's facts and Quorate's.
    theirs: Facts
    ours: Facts
    # The paths of the facts that differ.
    paths: list[Path]
    error_texts: Sequence[list[str]]

    @classmethod
    def between(
        cls, program: Program, theirs: Facts, ours: Facts, error_texts: Sequence[list[str]] = ([], [])
    ) -> Self:
        # By `repr`, because True equals 1 and NaN does not equal itself.
        paths = [path for path in theirs | ours if repr(theirs.get(path)) != repr(ours.get(path))]
        return cls(program, theirs, ours, paths, error_texts)

    @property
    def step(self) -> Step:
        return self.program[-1]

    @property
    def errors(self) -> list[Any]:
        """RabbitMQ's reply code and Quorate's. None if it did not refuse the step."""
        paths = [path for path in self.theirs | self.ours if path[1:] == ("error",)]
        # In a burst, several channels may be refused.
        paths = [path for path in paths if path in self.paths] or paths
        return [
            next((facts[path] for path in paths if path in facts), None) for facts in (self.theirs, self.ours)
        ]

    @property
    def theirs_differing(self) -> str:
        return repr([len(self.program), *sorted(repr((path, self.theirs.get(path))) for path in self.paths)])

    @property
    def kind(self) -> str:
        """What a smaller program must keep to show the same fault."""
        if self.errors[0] != self.errors[1]:
            return f"{'burst' if self.step.burst else self.step.method} {self.errors}"
        return " ".join(sorted({str(path[0] if path[0] == "queue" else path[1]) for path in self.paths}))

    def steps(self, method: str) -> Program:
        return [step for step in self.program if step.method == method]

    def declared(self, argument: str) -> list[Any]:
        """The values that the program's steps give an argument."""
        return [step.arguments[argument] for step in self.program if argument in step.arguments]

    def __str__(self) -> str:
        lines = [f"  {step}" for step in self.program]
        paths = [path for path in self.paths if not self._is_detail(path)][:SHOWN_PATHS_MAX]
        for name, facts, texts in zip(
            ("RabbitMQ", "Quorate"), (self.theirs, self.ours), self.error_texts, strict=True
        ):
            lines.append(f"{name}: {' '.join(map(shown, texts))}")
            for path in paths:
                value = shown(facts[path]) if path in facts else "-"
                lines.append(f"  {' '.join(map(str, path)).replace(RUN, '')} = {value}")
        return "\n".join(lines)

    def _is_detail(self, path: Path) -> bool:
        """An error explains the other facts, and the body stands for a message."""
        body = (*path[:4], "body")
        return path[1] != "error" if self.errors[0] != self.errors[1] else path != body and body in self.paths
