//! The d-engine side of `benchmarks/versus.py`. Each timed step prints one line of JSON.
//!
//!     versus_dengine chunks   rocksdb|file DIRECTORY ROWS_FILE CHUNK_LENGTH
//!     versus_dengine snapshot rocksdb|file DIRECTORY ROWS_FILE CHUNK_LENGTH
//!     versus_dengine node     CONFIG ROWS_FILE CALLERS

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use d_engine::common::LogId;
use d_engine::server_storage::SnapshotMetadata;
use d_engine::{
    ApplyEntry, Command, EmbeddedEngine, FileStateMachine, RocksDBStateMachine, StateMachine,
};

// `versus.py` has the same four numbers.
const KEY_BYTES: usize = 16;
const VALUE_BYTES: usize = 100;
const MOST_READS: usize = 20_000;
const STRIDE: usize = 7_919;

type Row = (Bytes, Bytes);

/// Measures the CPU time of all threads.
struct Stopwatch {
    began_s: f64,
}

impl Stopwatch {
    fn start() -> Self {
        Self { began_s: cpu_s() }
    }

    fn report(self, step: &str, count: usize) {
        let each_s = (cpu_s() - self.began_s) / count as f64;
        println!(r#"{{"{step}": {each_s}}}"#);
    }
}

fn cpu_s() -> f64 {
    let mut time = libc::timespec {
        tv_sec: 0,
        tv_nsec: 0,
    };
    // SAFETY: the pointer is to a live `timespec`.
    unsafe { libc::clock_gettime(libc::CLOCK_PROCESS_CPUTIME_ID, &mut time) };
    time.tv_sec as f64 + time.tv_nsec as f64 / 1e9
}

fn read_rows(path: &str) -> Vec<Row> {
    let data = std::fs::read(path).expect("the file of rows");
    let split = |row: &[u8]| {
        let (key, value) = row.split_at(KEY_BYTES);
        (Bytes::copy_from_slice(key), Bytes::copy_from_slice(value))
    };
    data.chunks(KEY_BYTES + VALUE_BYTES).map(split).collect()
}

async fn open(backend: &str, directory: &Path) -> Box<dyn StateMachine> {
    let machine: Box<dyn StateMachine> = match backend {
        "rocksdb" => Box::new(RocksDBStateMachine::new(directory).unwrap()),
        "file" => Box::new(FileStateMachine::new(directory.into()).await.unwrap()),
        other => panic!("d-engine has no backend {other:?}"),
    };
    machine.start().await.unwrap();
    machine
}

async fn time_apply(machine: &dyn StateMachine, rows: &[Row], chunk_length: usize) {
    let put = |(index, (key, value))| ApplyEntry {
        index,
        term: 1,
        command: Command::Insert {
            key,
            value,
            ttl_secs: None,
        },
    };
    let entries: Vec<_> = (1..).zip(rows.iter().cloned()).map(put).collect();

    let stopwatch = Stopwatch::start();
    for chunk in entries.chunks(chunk_length) {
        assert_eq!(machine.apply_chunk(chunk).await.unwrap().len(), chunk.len());
    }
    stopwatch.report("apply", rows.len());
}

fn time_reads(step: &str, machine: &dyn StateMachine, rows: &[Row]) {
    let wanted: Vec<_> = (0..rows.len().min(MOST_READS))
        .map(|at| &rows[at * STRIDE % rows.len()])
        .collect();

    let stopwatch = Stopwatch::start();
    for (key, value) in &wanted {
        assert_eq!(machine.get(key).unwrap().as_ref(), Some(value));
    }
    stopwatch.report(step, wanted.len());
}

async fn chunks(backend: &str, root: &Path, rows: &[Row], chunk_length: usize) {
    let machine = open(backend, &root.join("source")).await;
    time_apply(&*machine, rows, chunk_length).await;
    time_reads("get", &*machine, rows);

    let stopwatch = Stopwatch::start();
    machine.flush().unwrap();
    stopwatch.report("flush", rows.len());
}

async fn snapshot(backend: &str, root: &Path, rows: &[Row], chunk_length: usize) {
    let source = open(backend, &root.join("source")).await;
    time_apply(&*source, rows, chunk_length).await;
    time_reads("get", &*source, rows);

    let directory = root.join("snapshot");
    let last = LogId {
        term: 1,
        index: rows.len() as u64,
    };
    let stopwatch = Stopwatch::start();
    let writing = source.generate_snapshot_data(directory.clone(), last);
    let checksum = writing.await.unwrap();
    stopwatch.report("snapshot", rows.len());

    let replica = open(backend, &root.join("replica")).await;
    let metadata = SnapshotMetadata {
        last_included: Some(last),
        checksum,
    };
    let stopwatch = Stopwatch::start();
    let installing = replica.apply_snapshot_from_file(&metadata, directory);
    installing.await.unwrap();
    stopwatch.report("install", rows.len());

    time_reads("get after the install", &*replica, rows);
}

async fn node(config: &str, rows: Vec<Row>, callers: usize) {
    let engine = EmbeddedEngine::start_with(config).await.unwrap();
    engine.wait_ready(Duration::from_secs(30)).await.unwrap();
    let rows = Arc::new(rows);

    for step in ["put", "read"] {
        let stopwatch = Stopwatch::start();
        let tasks = (0..callers).map(|caller| {
            let client = engine.client();
            let rows = rows.clone();
            tokio::spawn(async move {
                for (key, value) in rows.iter().skip(caller).step_by(callers) {
                    if step == "put" {
                        client.put(key, value).await.unwrap();
                    } else {
                        let found = client.get_linearizable(key).await.unwrap();
                        assert_eq!(found.as_ref(), Some(value));
                    }
                }
            })
        });
        futures::future::try_join_all(tasks).await.unwrap();
        stopwatch.report(step, rows.len());
    }

    engine.stop().await.unwrap();
}

#[tokio::main]
async fn main() {
    let arguments: Vec<_> = std::env::args().skip(1).collect();
    let words: Vec<_> = arguments.iter().map(String::as_str).collect();
    let number = |word: &str| word.parse().expect("a number");

    match words[..] {
        ["chunks", backend, root, rows, length] => {
            chunks(backend, Path::new(root), &read_rows(rows), number(length)).await
        }
        ["snapshot", backend, root, rows, length] => {
            snapshot(backend, Path::new(root), &read_rows(rows), number(length)).await
        }
        ["node", config, rows, callers] => node(config, read_rows(rows), number(callers)).await,
        _ => panic!("the comment at the top of main.rs lists the arguments"),
    }
}
