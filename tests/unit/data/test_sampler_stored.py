"""A run that release 0.6.0 has stored in mid-epoch trains on each remaining sample once."""

import json
from pathlib import Path

import pytest
from support.record_sampler_states import CASES, SAMPLES, batches_of, create

RECORDS = json.loads(Path(__file__).with_name("states_of_0_6_0.json").read_text())


@pytest.mark.parametrize("case", CASES)
@pytest.mark.parametrize("size", [1, 2, 3, 4, 5])
def test_the_rest_of_a_stored_epoch_has_each_remaining_sample_once(case: str, size: int) -> None:
    records = [record for record in RECORDS if record["case"] == case]
    assert len(records) >= 3
    for record in records:
        rest = []
        steps = set()
        for rank in range(size):
            source = create(case, rank, size)
            source.load_state_dict(record["state"])
            sampler = getattr(source, "sampler", source)
            batches = [(batch, sampler.weight) for batch in batches_of(source)]
            rest += [sample for batch, weight in batches if weight for sample in batch]
            steps.add(len(batches))
        assert len(steps) == 1
        assert sorted(record["trained"] + rest) == [*range(SAMPLES)]
