//! Images of many requests, which share the cluster's tasks.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, Sender, bounded};
use parking_lot::Mutex;

use crate::client::images::batches::{Computation, Order};
use crate::client::images::files::{Content, Image};
use crate::client::{Client, ClientError};
use crate::types::Digest;
use crate::wire::client::Refusal;
use crate::wire::schedule::{Model, ModelKey, Outcome, Wanted};

/// For how long requests join a session.
const SESSION_TIME: Duration = Duration::from_secs(60);
/// Images that wait to be uploaded.
const IMAGES_MAX: usize = 8;
/// Time for an answer, also if the network has to be loaded first.
const ANSWER_TIME: Duration = Duration::from_secs(120);

pub struct Sessions {
    client: Client,
    /// The one that takes images, for each network.
    open: Mutex<BTreeMap<Key, Arc<Session>>>,
}

/// A network, and whether its labels or its features are wanted.
type Key = (ModelKey, bool);

/// Images for one network, whose requests came at about the same time.
struct Session {
    images: Sender<(usize, Content)>,
    answers: Mutex<Answers>,
}

#[derive(Default)]
struct Answers {
    known: HashMap<Digest, Outcome>,
    /// The requests for images that have no answer yet.
    waiting: HashMap<Digest, Vec<Sender<Outcome>>>,
    /// Why there will be no more answers.
    failed: Option<Failure>,
}

/// An HTTP status, and the reason.
pub type Failure = (u16, String);

/// The status for an error, so that scripts know whether to try again.
pub fn failure(error: &ClientError) -> Failure {
    let status = match error {
        ClientError::Refused(Refusal::UnknownModel { .. }) => 404,
        ClientError::Refused(Refusal::ModelReplaced(_)) => 409,
        ClientError::Refused(_)
        | ClientError::NoNode { .. }
        | ClientError::ConnectionLost { .. } => 503,
        _ => 400,
    };
    (status, error.to_string())
}

/// Ends a session, whatever ends its thread.
struct Ending {
    sessions: Arc<Sessions>,
    key: Key,
    session: Arc<Session>,
}

impl Drop for Ending {
    fn drop(&mut self) {
        self.sessions.close(&self.key, &self.session);
        let mut answers = self.session.answers.lock();
        let ended = || (503, "the session has ended: send the image again".into());
        answers.failed.get_or_insert_with(ended);
        // Ends the waiting requests.
        answers.waiting.clear();
    }
}

impl Session {
    fn ask(&self, image: Image) -> Result<Outcome, Failure> {
        let deadline = Instant::now() + ANSWER_TIME;
        let (sender, answer) = bounded(1);
        let is_new = {
            let mut answers = self.answers.lock();
            if let Some(failure) = &answers.failed {
                return Err(failure.clone());
            }
            if let Some(known) = answers.known.get(&image.digest) {
                let _ = sender.send(known.clone());
                false
            } else {
                let waiting = answers.waiting.entry(image.digest).or_default();
                waiting.push(sender);
                waiting.len() == 1
            }
        };
        if is_new {
            // If this fails, the answer says why.
            let _ = self.images.send_deadline((0, Content::Image(image)), deadline);
        }
        answer.recv_deadline(deadline).map_err(|_| {
            let late = || (503, "the cluster did not answer in time".into());
            self.answers.lock().failed.clone().unwrap_or_else(late)
        })
    }
}

impl Sessions {
    pub fn new(client: Client) -> Arc<Sessions> {
        Arc::new(Sessions { client, open: Mutex::default() })
    }

    /// Waits for the answer of a network.
    ///
    /// *Errors*: say why there is none.
    pub fn ask(
        self: &Arc<Self>,
        model: &Model,
        wanted: Wanted,
        image: Image,
    ) -> Result<Outcome, Failure> {
        self.session(&(model.key(), wanted == Wanted::Features)).ask(image)
    }

    fn session(self: &Arc<Self>, key: &Key) -> Arc<Session> {
        let mut open = self.open.lock();
        if let Some(session) = open.get(key) {
            return session.clone();
        }
        let (images, received) = bounded(IMAGES_MAX);
        let session = Arc::new(Session { images, answers: Mutex::default() });
        open.insert(key.clone(), session.clone());
        drop(open);
        let ending = Ending { sessions: self.clone(), key: key.clone(), session: session.clone() };
        let run = move || {
            let Ending { sessions, key, session } = &ending;
            if let Err(error) = sessions.run(key, session, received) {
                session.answers.lock().failed = Some(failure(&error));
            }
        };
        // Without a thread, the session ends at once.
        let _ = std::thread::Builder::new().name("http-images".into()).spawn(run);
        session
    }

    /// Makes the next request begin a new session.
    fn close(&self, key: &Key, session: &Arc<Session>) {
        let mut open = self.open.lock();
        if open.get(key).is_some_and(|it| Arc::ptr_eq(it, session)) {
            open.remove(key);
        }
    }

    /// Computes images until the session is over and nobody waits for it.
    fn run(
        &self,
        key: &Key,
        session: &Arc<Session>,
        images: Receiver<(usize, Content)>,
    ) -> Result<(), ClientError> {
        let mut client = self.client.clone();
        let order = Order {
            model: key.0.clone(),
            title: "images from HTTP".into(),
            wanted: if key.1 { Wanted::Features } else { Wanted::Ranking },
        };
        let mut computation = Computation::start(&mut client, order, images, HashSet::new())?;
        let until = Instant::now() + SESSION_TIME;
        loop {
            let rows = computation.news()?.rows;
            let mut answers = session.answers.lock();
            for (image, outcome) in rows {
                for request in answers.waiting.remove(&image).unwrap_or_default() {
                    // It may have given up.
                    let _ = request.send(outcome.clone());
                }
                answers.known.insert(image, outcome);
            }
            drop(answers);
            if Instant::now() > until {
                self.close(key, session);
                // Only this thread knows the session, so that no request waits.
                if Arc::strong_count(session) == 1 {
                    return Ok(());
                }
            }
        }
    }
}
