"""The differential test as a suite: the tests of its own parts, then one result for each seed."""

from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import partial
from pathlib import Path

from .. import rabbitmq
from ..broker import PORT
from ..differential.comparison import Comparison
from ..differential.generator import generate
from ..paths import INTEROP
from ..process import HarnessError
from ..quorate import running_quorate
from ..results import Outcome, Result
from .pytest_runner import run_pytest
from .suite import Context, Suite

SEEDS = range(100)
UNIT_TEST_COUNT = 7
RABBITMQ_PORT = 5772
PLUGINS = ("rabbitmq_consistent_hash_exchange", "rabbitmq_sharding", rabbitmq.MANAGEMENT_PLUGIN)
# Programs spend most of their time waiting.
CONCURRENT_PROGRAMS = 8


def differential(seeds: range = SEEDS, installation: Path | None = None) -> Suite:
    """Without the directory of an `installation`, RabbitMQ is installed into the cache."""
    return Suite(
        name="differential",
        title="differential",
        test_count=UNIT_TEST_COUNT + len(seeds),
        timeout_s=900 + 5 * len(seeds),
        prepare=lambda: installation or rabbitmq.install(),
        run=partial(_run, seeds),
    )


def _run(seeds: range, context: Context) -> Iterator[Result]:
    yield from run_pytest(replace(context, source=INTEROP), ["project/test_differential.py"], {})
    comparison = Comparison(RABBITMQ_PORT, PORT)
    allowed: Counter[str] = Counter()
    shrunk: dict[str, int] = {}

    def check(seed: int) -> tuple[Result, set[str]]:
        difference, subjects = comparison.check(generate(seed))
        if not difference:
            return Result(f"seed-{seed}", Outcome.PASSED), subjects
        # Shrinking takes many runs, so it is done for one failure of each kind.
        if shrunk.setdefault(difference.kind, seed) == seed:
            difference = comparison.shrunk(difference)
        message = f"tests/interop/run --suite differential --seeds {seed}..{seed + 1}\n{difference}"
        (context.logs / f"seed-{seed}.txt").write_text(message + "\n")
        return Result(f"seed-{seed}", Outcome.FAILED, message), subjects

    with (
        rabbitmq.running_rabbitmq(context.source, context.logs, RABBITMQ_PORT, PLUGINS),
        running_quorate("follower", context.logs, management=True),
        ThreadPoolExecutor(CONCURRENT_PROGRAMS) as pool,
    ):
        selected = [seed for seed in seeds if context.test_filter in f"seed-{seed}"]
        try:
            for result, subjects in pool.map(check, selected, timeout=context.remaining_s()):
                allowed.update(subjects)
                yield result
        except OSError as error:
            raise HarnessError(f"the suite timed out, or a broker does not answer: {error!r}") from error
        finally:
            pool.shutdown(wait=False, cancel_futures=True)
    for subject, count in allowed.most_common():
        print(f"  allowed in {count} programs: {subject}")


DIFFERENTIAL = differential()
