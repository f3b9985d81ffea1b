"""Private helpers that every tier uses, listed here by subject.

Time
    boot_time.py         the time since boot
    clock.py             the wall time and the elapsed time of log entries; a clock for tests
    unfrozen_time.py     a monotonic clock that runs on while a test has frozen time
    ticks.py             lets the periodic work of an event loop share its wake-ups
    retries.py           the pauses between retries, with exponential back-off

Threads and event loops
    threads.py           thread pools for blocking functions and for users' queries
    loop_thread.py       an event loop in a background thread, which any thread can call
    selector.py          the selector of the library's own event loops
    loop_guard.py        refuses calls from the wrong event loop; settles and cancels futures
    handoff.py           brings the outcome of a brief call from a thread to an event loop
    waiters.py           waits for outcomes from another thread, without a task for each call
    greenlets.py         lets event loops run under gevent
    frames.py            safe access to the stacks of other threads
    sorting.py           sorts many keys without holding the GIL for long

Calls
    call_format.py       recognizes the encoded call of a `Machine`
    call_errors.py       the errors of calls that a retry cannot help
    overload/            limits the calls under way in an overload, and sheds the surplus
    nested_queries.py    limits the waits of a query that interrupts another in the same thread
    unawaited.py         notices the calls that a task makes and never awaits
    service_decimals.py  the `decimal` context for timers, tasks and conversions
    job_crashes.py       carries the exceptions of tasks and timers to a `sandbox`'s test
    repeats.py           tells the node of a `sandbox` to run commands and tasks twice

The operating system and the network
    platform.py          the system calls that differ between Linux and macOS
    processes.py         the descendants, threads, descriptors and memory of processes
    forks.py             descriptors that a forked child must not keep
    signals.py           recognizes the exceptions that signal handlers raise
    start_signals.py     lets SIGTERM and Ctrl-C end a start that waits for other hosts
    shortage.py          tells a shortage of descriptors, memory or threads from damage
    gc_freeze.py         hides the values of a large state from the garbage collector
    scratch.py           temporary directories
    file_stamps.py       tells without reading files whether they have been written
    lookups.py           looks up host names, and connects to one of a host's addresses
    tls.py               the TLS context that trusts the CAs in a file
    probes.py            lets a running process answer a command line, such as a readiness probe

Encodings and names
    codec.py             encodes and decodes CBOR
    json_text.py         parses JSON with limits on numbers, and writes numbers of any size
    format_names.py      the names of snapshot formats, such as `kv/3`
    sql_names.py         valid, distinct and quoted names for SQL's tables and columns

Input and configuration
    inputs.py            parses sizes, durations, paths, addresses, secrets and text files
    points_in_time.py    parses dates, times, and points in a log's history
    location_text.py     expands paths and URLs; refuses texts that must not become directories
    postgres_dsn.py      turns a connection string into libpq's parameters for each server
    structuring.py       converts configuration tables to attrs classes
    option_names.py      the names of a plugin's options, as data notes them
    option_types.py      reads the further types that the options of plugins may have
    defaults.py          tells a default from an equal value that the user has given
    setting_names.py     lets an error name a setting as the user wrote it

Errors, logging and monitoring
    library_errors.py    wraps the errors that `except Exception` misses
    os_errors.py         adds file names and missing features to the text of an `OSError`
    short_traceback.py   shortens an exception from a user's code to a few lines
    remote_traceback.py  rebuilds the frames of a traceback from its text
    password_masking.py  masks secrets in a configuration, a location or any text
    log_once.py          logs a warning only once
    progress.py          logs the progress of long work, and long waits for other nodes
    histogram.py         counts durations for a Prometheus histogram
    tracing.py           carries OpenTelemetry's trace context between threads and processes

Plugins and imports
    installation.py      the installed entry points, and the install commands that messages show
    signatures.py        compares an object's members with those of a protocol
    source_lines.py      finds the file and line of a plugin's own code
    import_output.py     keeps what a plugin prints at its import out of a command's output
    lazy.py              imports modules when they are first used
    import_hook.py       reports each import to `module_digests.py`
    module_digests.py    a digest of the file from which each module of an application was loaded

Releases
    version.py           the package's version
    old_formats.py       finds the reader of a format that a 0.1 preview has stored
    retired_settings.py  lets a plugin's options accept their earlier names, with a warning
"""
