//! Keeps three jobs running: a job over SDFS, a job over a shared directory, and a job that updates
//! the same `--out` table from changing lists. Checks that each input has one row (guarantee P7),
//! that no job is lost (P11), and that the table is what a first run would write (P20).

use std::collections::BTreeSet;
use std::path::Path;

use dlc_client::{Client, ClientError, ask, jobs, registry};
use dlc_messages::client::{JobInfo, JobStatus, ReadRequest, Refusal, Reply};
use dlc_messages::sdfs::CatalogCommand;
use dlc_model::postprocess::classification::prediction;
use dlc_types::job::{JobSpec, SinkSpec};
use dlc_types::parts::{PartsSpec, TableChange};
use dlc_types::row::Row;
use dlc_types::{FileName, JobId};
use image::{Rgb, RgbImage};
use parking_lot::Mutex;
use test_support::{namespaces, onnx};

use crate::run::{ChaosRun, RETRY_DELAY, client, random_node};

const INPUTS: u32 = 1_500;
/// The number of classes. The model predicts the brightest of this many columns.
const CLASSES: u32 = 16;
/// The number of images per task. Small tasks make a job last long enough to meet faults.
const BATCH_SIZE: u32 = 4;
/// The number of input lists. All lists name the same images. Some images differ in their true
/// label, so their rows are replaced. Others differ in their path, so their rows are pruned.
const LISTS: u32 = 3;
const MODEL: &str = "columns";

pub struct Jobs<'a> {
    run: &'a ChaosRun,
    /// Two datasets with the same images: an uploaded dataset, and a directory that is read in
    /// place.
    datasets: [String; 2],
    /// The paths of the lists.
    lists: Vec<String>,
    ledger: Mutex<Ledger>,
}

#[derive(Default)]
struct Ledger {
    /// Jobs whose submission was acknowledged, until their results are deleted.
    pending: BTreeSet<JobId>,
    /// Jobs whose rows are checked.
    checked: BTreeSet<JobId>,
    /// Checked jobs whose results have been deleted.
    deleted: BTreeSet<JobId>,
}

/// Returns the correct class of an input. The class is a hash, so that a row which is attributed to
/// a neighboring input is noticed.
fn class_of(input: u32) -> u32 {
    (input.wrapping_mul(2_654_435_761) >> 16) % CLASSES
}

fn write_images(directory: &Path) {
    std::fs::create_dir(directory).expect("create the directory");
    for input in 0..INPUTS {
        let pixel = |x, _| Rgb([if x == class_of(input) { 255 } else { 9 }; 3]);
        let image = RgbImage::from_fn(CLASSES, CLASSES, pixel);
        image.save(directory.join(format!("{input}.png"))).expect("write the image");
    }
}

fn truth_of(input: u32, list: u32) -> String {
    (input % LISTS == list).to_string()
}

fn entry_of(input: u32, list: u32) -> String {
    let directory = if input / LISTS % LISTS == list { "link" } else { "images" };
    format!("{directory}/{input}.png")
}

fn write_list(path: &Path, list: u32) {
    let line = |input| format!("{},{}\n", entry_of(input, list), truth_of(input, list));
    let lines = String::from_iter((0..INPUTS).map(line));
    std::fs::write(path, format!("path,label\n{lines}")).expect("write the list");
}

fn input_of(row: &Row) -> Option<u32> {
    let name = row.file.rsplit('/').next()?.strip_suffix(".png")?;
    name.parse().ok().filter(|input| *input < INPUTS)
}

fn is_correct(row: &Row) -> bool {
    let expected = input_of(row).map(|input| class_of(input).to_string());
    let label = prediction(&row.outcome).ok().flatten().map(|(label, _)| label);
    expected.is_some() && label == expected
}

impl<'a> Jobs<'a> {
    /// Waits for the cluster, uploads the dataset and publishes the model.
    pub fn prepare(run: &'a ChaosRun) -> Jobs<'a> {
        let images = run.dir.join("share/images");
        write_images(&images);
        std::os::unix::fs::symlink("images", run.dir.join("share/link")).expect("create the link");
        let model = onnx::columns(3, CLASSES.into());
        std::fs::write(run.dir.join(format!("{MODEL}.onnx")), model).expect("write the model");
        let config = format!(r#"{{"size": {CLASSES}, "do_normalize": true}}"#);
        std::fs::write(run.dir.join("preprocessor_config.json"), config).expect("write the file");
        crate::audit::wait_for_recovery(run, || {});
        let images = images.display().to_string();
        for command in [&["upload_data", &images][..], &["infer", "columns.onnx", "images"]] {
            let output = test_support::dlc(namespaces::addr(1), &run.dir, command);
            assert_eq!(output.status, 0, "{command:?}: {output:?}");
        }
        let list_path = |list| run.dir.join(format!("share/{list}.csv"));
        (0..LISTS).for_each(|list| write_list(&list_path(list), list));
        let lists = (0..LISTS).map(|list| list_path(list).display().to_string()).collect();
        Jobs { run, datasets: ["images".into(), images], lists, ledger: Mutex::default() }
    }

    pub fn run_client(&self) {
        let mut rng = self.run.rng(100);
        while !self.run.is_stopped() {
            let node = random_node(&mut rng);
            if let Err(error) = self.replace_ended_jobs(&mut client(node)) {
                self.run.log(&format!("job client at n{node}: {error}"));
            }
            std::thread::sleep(RETRY_DELAY);
        }
    }

    fn replace_ended_jobs(&self, client: &mut Client) -> Result<(), ClientError> {
        let running = self.check_ended_jobs(client)?;
        for dataset in
            self.datasets.iter().filter(|name| running.iter().all(|job| job.dataset != **name))
        {
            self.submit(client, dataset, SinkSpec::Sdfs)?;
        }
        if running.iter().all(|job| job.parts.is_none()) {
            let list = &self.lists[self.run.now().millis() as usize % self.lists.len()];
            let root = self.run.dir.join("out/table").display().to_string();
            let allowed_changes = vec![TableChange::Dataset];
            let parts =
                PartsSpec { root, is_pruning: true, allowed_changes, ..PartsSpec::default() };
            self.submit(client, list, jobs::parts_sink(parts))?;
        }
        Ok(())
    }

    fn submit(
        &self,
        client: &mut Client,
        dataset: &str,
        sink: SinkSpec,
    ) -> Result<(), ClientError> {
        let mut spec = JobSpec::new(registry::find(client, MODEL)?.model.key(), dataset);
        // With the column `top`, the rows stay out of the log, and workers store them in SDFS.
        if sink == SinkSpec::Sdfs && self.run.now().millis().is_multiple_of(2) {
            spec.output.top = Some(2);
        }
        let job = jobs::submit(client, JobSpec { batch_size: Some(BATCH_SIZE), sink, ..spec })?;
        let is_new =
            !self.ledger.lock().checked.contains(&job) && self.ledger.lock().pending.insert(job);
        self.run.check("P11", is_new.then_some(()).ok_or(format!("job id {job} is reused")));
        Ok(())
    }

    /// Checks and deletes the results of ended jobs, including those whose submission was not
    /// acknowledged. Returns the other jobs.
    fn check_ended_jobs(&self, client: &mut Client) -> Result<Vec<JobInfo>, ClientError> {
        let listed = ask!(client.request(ReadRequest::Jobs), Reply::Jobs)?;
        let mut ledger = self.ledger.lock();
        if let Some(job) =
            ledger.pending.iter().find(|job| listed.iter().all(|entry| entry.info.job != **job))
        {
            self.run.check("P11", Err(format!("job {job} was submitted, and is lost")));
        }
        let last_run =
            listed.iter().rfind(|entry| entry.info.parts.is_some()).map(|entry| entry.info.job);
        let (ended, running): (Vec<_>, _) =
            listed.into_iter().map(|entry| entry.info).partition(|info| info.status.has_ended());
        for info in ended {
            // A submission that was not acknowledged may have started the next run.
            let is_replaced = info.parts.is_some() && Some(info.job) != last_run;
            if !ledger.checked.contains(&info.job) && !is_replaced {
                self.check_rows(client, &info)?;
            }
            ledger.checked.insert(info.job);
            if !ledger.deleted.contains(&info.job) {
                match client
                    .change(CatalogCommand::Delete(vec![FileName::for_job_results(info.job)]))
                {
                    Ok(_) | Err(ClientError::Refused(Refusal::NotFound(_))) => {}
                    Err(error) => return Err(error),
                }
                ledger.deleted.insert(info.job);
                ledger.pending.remove(&info.job);
            }
        }
        Ok(running)
    }

    fn check_rows(&self, client: &mut Client, info: &JobInfo) -> Result<(), ClientError> {
        let JobInfo { job, status, dataset, problem, .. } = info;
        let list = (0..).zip(&self.lists).find(|(_, path)| *path == dataset).map(|(list, _)| list);
        let result = if *status == JobStatus::Completed {
            let mut rows: Vec<Row> = jobs::results(client, *job)?.rows.collect::<Result<_, _>>()?;
            let surplus = list.map_or(Ok(()), |list| self.remove_unpruned(&mut rows, list, info));
            let is_current = |row: &Row| {
                list.zip(input_of(row))
                    .is_none_or(|(list, input)| row.truth == Some(truth_of(input, list)))
            };
            surplus.and(test_checkers::rows::check(&rows, Some(INPUTS.into()), |row| {
                is_correct(row) && is_current(row)
            }))
        } else {
            Err(format!("is {status:?}: {problem:?}"))
        };
        let (guarantee, kind) = match list {
            Some(_) => ("P20", "into parts"),
            None if *dataset == self.datasets[0] => ("P7", "from SDFS"),
            None => ("P7", "from the share"),
        };
        self.run
            .check(guarantee, result.map_err(|error| format!("job {job} over {dataset} {error}")));
        self.run.count(&format!("jobs checked: {kind}"));
        Ok(())
    }

    /// Removes the correct rows of other lists, if the run has refused to prune them because not its
    /// client's node has listed the dataset. That happens when this node fails.
    fn remove_unpruned(
        &self,
        rows: &mut Vec<Row>,
        list: u32,
        info: &JobInfo,
    ) -> Result<(), String> {
        let Some(run) = info.run() else { return Ok(()) };
        let Some(refusal) = &run.prune_refusal else { return Ok(()) };
        if !refusal.contains("has listed the dataset") {
            return Err(format!("has not pruned: {refusal}"));
        }
        self.run.count("runs that may not prune");
        let is_of_other_list =
            |row: &Row| input_of(row).is_some_and(|input| row.file != entry_of(input, list));
        let unpruned = rows.extract_if(.., |row| is_of_other_list(row) && is_correct(row));
        let unpruned = unpruned.count() as u64;
        if unpruned == run.vanished {
            Ok(())
        } else {
            Err(format!("has kept {unpruned} correct rows of {} vanished inputs", run.vanished))
        }
    }

    /// Waits until all jobs have ended and are checked.
    pub fn audit(&self) {
        self.run.eventually("P7", || match self.check_ended_jobs(&mut client(1)) {
            Ok(running) if running.is_empty() => Ok(()),
            Ok(running) => Err(format!("jobs have not ended: {running:?}")),
            Err(error) => Err(format!("results cannot be read: {error}")),
        });
    }
}
