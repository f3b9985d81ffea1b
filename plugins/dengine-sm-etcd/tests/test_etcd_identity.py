"""What a starting node concludes from the answers of its endpoints."""

import pytest
from dengine_sm_etcd._identity import Answer, Home, Survey


@pytest.mark.parametrize(("early_cluster_id", "is_warned"), [(1, False), (2, True)])
def test_a_log_that_appears_between_two_answers_is_no_other_cluster(
    early_cluster_id, is_warned, caplog
):
    survey = Survey(["early", "late"])
    survey.outcomes["early"] = Answer(Home(early_cluster_id, b""), member_id=1, term=1)
    survey.outcomes["late"] = Answer(Home(1, b"log"), member_id=2, term=1)

    assert survey.first_home("") == Home(1, b"log")
    assert ("uses only the etcd cluster" in caplog.text) == is_warned
