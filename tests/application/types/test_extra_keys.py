"""An extra key of a pydantic model that old code stores beside a new field of another type."""

from support.site import run, site

OPEN = "@dataclasses.dataclass\nclass User:", "class User(pydantic.BaseModel, extra='allow'):"
PLAIN = "dataclasses.field(default_factory=list)", "[]"


async def after_rollback(directory):
    old, new = site(OPEN, PLAIN), site(OPEN, PLAIN, User="size: int = 0")
    await run(old, directory, "pass")
    await run(new, directory, "pass")
    await run(old, directory, "self.owner = User(name='ann', size='unknown')")
    return old, new


async def test_a_row_whose_extra_key_has_another_type_stays_readable(tmp_path):
    _, new = await after_rollback(tmp_path)

    observed = await run(
        new, tmp_path, "self.owner.age = 1", "self.owner.size, self.owner.model_extra"
    )

    assert observed == "(0, {'size': 'unknown'})"


async def test_setting_the_field_ends_the_extra_key_also_for_old_code(tmp_path):
    old, new = await after_rollback(tmp_path)
    await run(new, tmp_path, "self.owner.size = 5")

    assert await run(old, tmp_path, "self.owner.age = 1", "self.owner.model_extra") == "{}"
    assert await run(new, tmp_path, "pass", "self.owner.size, self.owner.age") == "(5, 1)"
