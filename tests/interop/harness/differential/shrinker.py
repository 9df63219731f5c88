"""Reduces a program for as long as it keeps failing."""

from collections.abc import Callable, Iterator
from dataclasses import replace

from .program import Program
from .wire import Fields

# Without these a step would mean something else.
_NEEDED = ("queue", "exchange", "source", "destination", "type", "consumer_tag", "body")


def shrink(program: Program, fails: Callable[[Program], bool]) -> Program:
    """A program that fails, and from which no single step or field can be removed."""
    while True:
        before = program
        length = max(1, len(program) // 3)
        while length:
            for start in reversed(range(0, len(program), length)):
                if fails(candidate := program[:start] + program[start + length :]):
                    program = candidate
            length //= 2
        for index in range(len(program)):
            program = _shrink_step(program, index, fails)
        if program == before:
            return program


def _shrink_step(program: Program, index: int, fails: Callable[[Program], bool]) -> Program:
    step = program[index]
    for fields in _smaller(step.fields, _NEEDED):
        if fails(candidate := [*program[:index], replace(step, fields=fields), *program[index + 1 :]]):
            return _shrink_step(candidate, index, fails)
    return program


def _smaller(table: Fields, needed: tuple[str, ...] = ()) -> Iterator[Fields]:
    """The table without one of its entries, at any depth."""
    for name, value in table.items():
        if name not in needed:
            yield {other: item for other, item in table.items() if other != name}
        if isinstance(value, dict):
            yield from ({**table, name: smaller} for smaller in _smaller(value))
