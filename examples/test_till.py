from till import Payment, Till

from dengine_sm import connect


def test_a_retry_pays_once(tmp_path):
    command = Payment(request_id="order-17", cents=500).model_dump_json().encode()
    for _ in range(2):  # also after a restart
        with (till := connect(Till, tmp_path)).serve():
            assert till.execute(command) == till.execute(command) == b"500"
