"""The differential test as a suite: tests of its parts and of the metrics, then a result for each seed."""

from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import partial
from pathlib import Path

from .. import rabbitmq
from ..broker import PORT
from ..cluster import binary
from ..differential.bursts import generate_bursts
from ..differential.comparison import Comparison
from ..differential.generator import generate
from ..differential.streams import generate_streams
from ..paths import INTEROP
from ..process import HarnessError
from ..quorate import partitions_in_force, running_quorate
from ..results import Outcome, Result
from .pytest_runner import run_pytest
from .suite import Context, Suite

SEEDS = range(100)
# The seeds that run again with every queue in a placement, by its partitions.
PLACED_SEEDS = {1: range(16), 3: range(8)}
# The key begins the name of a result.
GENERATORS = {"seed": generate, "bursts": generate_bursts, "streams": generate_streams}
# Only multiples of this give a program of bursts, so that they add only seconds to the default run.
BURSTS_SEED_STEP = 8
# The same for streams. It is odd, so that half of them have policies.
STREAMS_SEED_STEP = 7
PYTEST_FILES = ["project/test_differential.py", "project/test_differential_metrics.py"]
PYTEST_COUNT = 16
RABBITMQ_PORT = 5772
PLUGINS = ("rabbitmq_consistent_hash_exchange", "rabbitmq_sharding", rabbitmq.MANAGEMENT_PLUGIN)
# Programs spend most of their time waiting.
CONCURRENT_PROGRAMS = 8


def differential(seeds: range = SEEDS, installation: Path | None = None) -> Suite:
    """Without the directory of an `installation`, RabbitMQ is installed into the cache."""
    return Suite(
        name="differential",
        title="differential",
        test_count=PYTEST_COUNT + sum(map(len, _runs(seeds).values())),
        timeout_s=900 + 5 * len(seeds),
        prepare=lambda: installation or rabbitmq.install(),
        run=partial(_run, seeds),
    )


def _runs(seeds: range) -> dict[int, list[tuple[str, int]]]:
    """The generators and seeds by their number of partitions, which is 0 without a placement."""
    cases = [("seed", seed) for seed in seeds]
    cases += [("bursts", seed) for seed in seeds if seed % BURSTS_SEED_STEP == 0]
    cases += [("streams", seed) for seed in seeds if seed % STREAMS_SEED_STEP == 0]
    # A stream has one partition.
    placed = {
        count: [case for case in cases if case[1] in share and (count == 1 or case[0] != "streams")]
        for count, share in PLACED_SEEDS.items()
    }
    return {0: cases} | placed


def _run(seeds: range, context: Context) -> Iterator[Result]:
    env = {"QUORATE_BIN": str(binary()), "INTEROP_LOGS": str(context.logs), "RABBITMQ": str(context.source)}
    yield from run_pytest(replace(context, source=INTEROP), PYTEST_FILES, env, test_timeout_s=180)
    allowed: Counter[str] = Counter()
    shrunk: dict[str, tuple[str, int]] = {}

    def name_of(partitions: int, generator: str, seed: int) -> str:
        return f"{generator}-{seed}" + (f"-partitions-{partitions}" if partitions else "")

    def check(partitions: int, case: tuple[str, int]) -> tuple[Result, set[str]]:
        generator, seed = case
        name = name_of(partitions, generator, seed)
        comparison = Comparison(RABBITMQ_PORT, PORT, partitions_in_force(partitions) > 1)
        difference, subjects = comparison.check(GENERATORS[generator](seed))
        if not difference:
            return Result(name, Outcome.PASSED), subjects
        # Shrinking takes many runs, so it is done for one failure of each kind.
        if shrunk.setdefault(difference.kind, case) == case:
            difference = comparison.shrunk(difference)
        message = f"tests/interop/run --suite differential --seeds {seed}..{seed + 1}\n{difference}"
        (context.logs / f"{name}.txt").write_text(message + "\n")
        return Result(name, Outcome.FAILED, message), subjects

    def run_all(partitions: int, selected: list[tuple[str, int]]) -> Iterator[Result]:
        logs = context.logs / f"partitions-{partitions}"
        logs.mkdir(exist_ok=True)
        with (
            running_quorate("follower", logs, management=True, partitions=partitions),
            ThreadPoolExecutor(CONCURRENT_PROGRAMS) as pool,
        ):
            try:
                checked = pool.map(partial(check, partitions), selected, timeout=context.remaining_s())
                for result, subjects in checked:
                    allowed.update(subjects)
                    yield result
            except OSError as error:
                raise HarnessError(f"the suite timed out, or a broker does not answer: {error!r}") from error
            finally:
                pool.shutdown(wait=False, cancel_futures=True)

    with rabbitmq.running_rabbitmq(context.source, context.logs, RABBITMQ_PORT, PLUGINS):
        for partitions, cases in _runs(seeds).items():
            if selected := [case for case in cases if context.test_filter in name_of(partitions, *case)]:
                yield from run_all(partitions, selected)
    for subject, count in allowed.most_common():
        print(f"  allowed in {count} programs: {subject}")


DIFFERENTIAL = differential()
