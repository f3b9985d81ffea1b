"""`[log.options]` as people type them."""

from dengine_sm_nats.options import NatsLogOptions

from dengine_sm.config._structuring import structure


def test_addresses_may_be_one_string_and_numbers_have_units() -> None:
    table = {"servers": "nats://a:1, nats://b:1/", "monitoring": [" http://a:2/"]}

    options = structure(NatsLogOptions, table | {"max_bytes": "1GiB", "timeout_s": "1m"}, where="")

    assert options.servers == ["nats://a:1", "nats://b:1"]
    assert (options.monitoring, options.max_bytes, options.timeout_s) == (["http://a:2"], 2**30, 60)
