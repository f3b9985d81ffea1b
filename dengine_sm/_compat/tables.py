"""The old names of the library's modules, as `old_names` takes them."""

from __future__ import annotations


def _kept(module: str, advice: dict[str, str]) -> dict[str, tuple[str, str]]:
    return {name: (f"dengine_sm.{module}:{name}", text) for name, text in _each(advice).items()}


def _each(advice: dict[str, str]) -> dict[str, str]:
    return {name: text for names, text in advice.items() for name in names.split()}


ERRORS = _kept(
    "_compat.errors",
    {
        "ConcurrentApplyError StateMachinePoisonedError": "use DEngineError",
        "LogGapError LogOrderError": "use DEngineError",
        "SnapshotLabelError StaleSnapshotError": "use SnapshotError",
        "CertificateError": "use PluginError",
        "SessionBusyError": "a session now queues its commands",
    },
)
CONTRACT = _kept(
    "_compat.contract",
    {
        "SupportsGetMulti": "name the method get_many",
        "SupportsScanPrefix": "use dengine_sm.contract.SupportsScan",
        "SupportsQuery": "use a @query method of a Machine",
    },
)
APPLICATION = _kept("_compat.application", {"ApplicationStateMachine": "subclass Machine"})
MACHINE = _kept(
    "_compat.machine",
    {
        "run": "call the command or query itself",
        "commit": "changes are final when the outermost command returns",
        "seed set_times": "test with a node and a ManualClock",
        "pinned unpin": "use copy.deepcopy",
        "upgraded settle": "a node converts the state",
    },
)
BACKEND = _kept(
    "_compat.plugins",
    {
        "durability durability_for keeps_state_in_memory": "use survives",
        "limits": "use dengine_sm.kv.KeyValueOptions",
        "detects_damage": "use Engine.has_checksums",
    },
)
PACKAGE = {
    **ERRORS,
    **CONTRACT,
    **_kept(
        "errors",
        {
            "BackendConflictError BackendLoadError BackendNotFoundError ContractViolationError "
            "SnapshotCorruptionError SnapshotFormatError StorageFormatError StorageLockedError": (
                "import it from dengine_sm.errors"
            )
        },
    ),
    **_kept(
        "_compat.contract",
        {"Durability not_transient": "use Survives", "Limits": "use dengine_sm.kv.KeyValueOptions"},
    ),
    **_kept(
        "_compat.plugins",
        {
            "create_state_machine": "use NodeBuilder.state_machine(name)",
            "installed_backends": "use dengine_sm.plugins.installed(Backend)",
        },
    ),
}

PACKAGE_REMOVED = _each(
    {
        "CommitLog SharedCommitLog SnapshotMark": "port to its namesake in dengine_sm.log.contract",
        "LogEngine": "register a LogBackend",
        "LogIdRange": "a log now appends a dengine_sm.log.contract.Batch",
        "create_commit_log": "use NodeBuilder.commit_log(name)",
        "StateMachineHandler": "use a Node from NodeBuilder",
        "EntryBlock": "use a list of Entry, or dengine_sm.entries.EntryBlock",
    }
)
FILES_REMOVED = _each(
    {
        "DataDirectory FramedLog LogRecord RecoveryReport": (
            "implement dengine_sm.kv.Engine; the node owns the directory and the write-ahead log"
        ),
        "FileSystem OsFileSystem default_file_system replaced_file_system": (
            "use os and pathlib; StateMachineTests injects disk faults"
        ),
        "make_directories": "use dengine_sm.files.make_directory",
        "names_in": "use os.listdir",
        "read_checked_file": "use dengine_sm.files.read_file",
        "write_checked_file replace_file": "use dengine_sm.files.write_file and read_file",
        "sync_directory": "use dengine_sm.files.sync_path",
    }
)
SNAPSHOT_REMOVED = _each(
    {
        "AllOf AnyOf EveryBytes EveryEntries EverySeconds Never SnapshotPolicy SnapshotProgress": (
            "set snapshot.min_log_bytes, or call Node.take_snapshot"
        ),
        "MANIFEST_NAME FileDigest Manifest read_manifest seal_snapshot verify_snapshot": (
            "return dengine_sm.snapshots.checksum_of(directory); the node verifies snapshots"
        ),
        "ArchiveHeader PublishedSnapshot SnapshotStore pack_archive read_archive_header "
        "unpack_archive verify_archive": "use dengine-sm backup, verify and restore",
        "PORTABLE_FORMAT Block PortableSnapshot SessionRow SnapshotAborted read_portable "
        "write_portable": "KeyValueStateMachine writes and reads the snapshots of every Engine",
    }
)
