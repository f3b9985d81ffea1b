"""A machine may rename its files while another thread syncs them."""

from dengine_sm import files


def test_a_file_that_is_renamed_meanwhile_is_synced_under_its_new_name(tmp_path, monkeypatch):
    (new := tmp_path / "new").touch()
    synced, sync_path = [], files.sync_path

    def rename_first(path):
        if new.exists():
            new.rename(tmp_path / "state")
        sync_path(path)
        synced.append(path)

    monkeypatch.setattr(files, "sync_path", rename_first)
    files.sync_tree(tmp_path)

    assert synced == [tmp_path / "state", tmp_path]
