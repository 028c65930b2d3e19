//! Hot path. Serves the socket of one caller process: starts and cancels its calls, and writes their replies.

use std::collections::{BTreeMap, HashMap};
use std::io;
use std::os::fd::{AsRawFd as _, OwnedFd, RawFd};
use std::sync::Arc;

use bytes::BytesMut;
use futures_util::future::{AbortHandle, abortable};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use mosec_dispatch::{Registry, Request};
use mosec_os::imitate_small_buffer;
use mosec_types::{ErrorCode, StageIndex, StageKey};
use serde::Serialize;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, BufWriter};
use tokio::net::UnixStream;
use tokio::net::unix::{ReadHalf, WriteHalf};
use tokio::sync::{Semaphore, mpsc};

use super::call::{Call, Replies};
use super::callee::{Callee, CalleeKind};
use super::frame::{self, CallerFrame, READ_AHEAD_BYTES, ReplyFrame};
use super::trace::CallTracer;
use crate::config::Config;
use crate::logs::WorkerLog;
use crate::pool::Pool;

const BUFFER_BYTES: usize = 64 << 10;
/// Maximum number of replies that wait for the socket. The results of a large batch fit, and need only one write.
const MAX_WAITING_REPLIES: usize = 256;
/// Number of open calls at which the agent stops reading. Handles have a much lower limit, so this only protects the agent.
const MAX_OPEN_CALLS: usize = 1 << 16;

/// The part of a worker's configuration from which it creates its handles.
#[derive(Serialize)]
pub(crate) struct CallsSpec {
    fd: RawFd,
    /// By the name of the handle.
    callees: BTreeMap<String, CalleeSpec>,
}

#[derive(Serialize)]
struct CalleeSpec {
    index: StageIndex,
    stage: String,
    kind: CalleeKind,
}

/// The agent's end of the socket.
pub(crate) struct CallSocket {
    pub(crate) spec: CallsSpec,
    stream: UnixStream,
    caller: Caller,
}

struct Caller {
    key: StageKey,
    registry: Registry,
    /// The only stages that the worker may call.
    callees: BTreeMap<StageIndex, Callee>,
    tracer: Option<CallTracer>,
}

/// The means by which the worker controls a call.
struct OpenCall {
    abort: AbortHandle,
    window: Arc<Semaphore>,
}

impl CallSocket {
    /// Creates the socket for a new process of `pool`, and the end that the process has to inherit. Returns `None` if the
    /// stage has no calls.
    pub(crate) fn open(
        pool: &Arc<Pool>,
        registry: &Registry,
        config: &Config,
        log: Option<&Arc<WorkerLog>>,
    ) -> io::Result<Option<(Self, OwnedFd)>> {
        let Some(stage) = pool
            .spec
            .stage(pool.stage.stage)
            .filter(|stage| !stage.calls.is_empty())
        else {
            return Ok(None);
        };
        let (stream, of_worker) = std::os::unix::net::UnixStream::pair()?;
        stream.set_nonblocking(true)?;
        imitate_small_buffer(&stream)?;
        imitate_small_buffer(&of_worker)?;
        let mut specs = BTreeMap::new();
        let mut callees = BTreeMap::new();
        for (handle, &index) in &stage.calls {
            let callee = Callee::new(pool, index, log.cloned()).ok_or(io::ErrorKind::NotFound)?;
            let stage = callee.stage.name.clone();
            let kind = callee.kind();
            specs.insert(handle.clone(), CalleeSpec { index, stage, kind });
            callees.insert(index, callee);
        }
        let socket = Self {
            spec: CallsSpec {
                fd: of_worker.as_raw_fd(),
                callees: specs,
            },
            stream: UnixStream::from_std(stream)?,
            caller: Caller {
                key: pool.stage,
                registry: registry.clone(),
                callees,
                tracer: config.tracer.clone().map(|tracer| CallTracer {
                    tracer,
                    node: config.node.clone(),
                }),
            },
        };
        Ok(Some((socket, of_worker.into())))
    }

    /// Serves calls until the worker closes the socket or breaks the protocol. Dropping the future cancels all calls.
    pub(crate) async fn serve(mut self) {
        let (reader, writer) = self.stream.split();
        let (sender, replies) = mpsc::channel(MAX_WAITING_REPLIES);
        tokio::select! {
            // The calls come first, so that all replies that are ready leave in one write.
            biased;
            result = self.caller.run_calls(reader, &sender) => if let Err(error) = result {
                tracing::warn!(stage = %self.caller.key, %error, "closing the socket for the calls of a worker");
            },
            // The calls may use the task's whole budget in each poll. An error means that the process has ended.
            _ = tokio::task::unconstrained(write_replies(replies, writer)) => {}
        }
    }
}

impl Caller {
    async fn run_calls(
        &self,
        mut reader: ReadHalf<'_>,
        sender: &mpsc::Sender<(u64, ReplyFrame)>,
    ) -> anyhow::Result<()> {
        let mut buffer = BytesMut::new();
        let mut open: HashMap<u64, OpenCall> = HashMap::new();
        let mut running = FuturesUnordered::new();
        loop {
            if buffer.len() == buffer.capacity()
                || (buffer.is_empty() && buffer.capacity() < BUFFER_BYTES / 4)
            {
                // `reserve` would keep the memory of the largest frame forever.
                let rest = std::mem::replace(&mut buffer, BytesMut::with_capacity(BUFFER_BYTES));
                buffer.extend_from_slice(&rest);
            }
            tokio::select! {
                // Calls end before new ones begin.
                biased;
                Some(number) = running.next() => drop(open.remove(&number)),
                read = reader.read_buf(&mut buffer), if open.len() < MAX_OPEN_CALLS => if read.unwrap_or(0) == 0 {
                    return Ok(());
                },
            }
            let mut requests: BTreeMap<StageIndex, Vec<Request>> = BTreeMap::new();
            while let Some((number, command)) = frame::decode(&mut buffer)? {
                match (command, open.get(&number)) {
                    (CallerFrame::Call(new), None) => {
                        let Some(callee) = self.callees.get(&new.callee) else {
                            anyhow::bail!("the stage with index {} is not in its `calls`", new.callee.0);
                        };
                        let window = Arc::new(Semaphore::new(READ_AHEAD_BYTES));
                        let replies = Replies {
                            number,
                            sender,
                            window: window.clone(),
                        };
                        let (mut call, mut request) = Call::new(new, callee, replies, self.tracer.as_ref());
                        call.hold_during_start(&mut request, &self.registry);
                        requests.entry(callee.index).or_default().push(request);
                        // After the task's budget, each ready call would be polled in vain. `sender` limits their work.
                        let (call, abort) = abortable(tokio::task::unconstrained(call.run()));
                        running.push(call.map(move |_| number));
                        open.insert(number, OpenCall { abort, window });
                    }
                    (CallerFrame::Call(_), Some(_)) => anyhow::bail!("call {number} is already open"),
                    (CallerFrame::Cancel, Some(call)) => call.abort.abort(),
                    (CallerFrame::Read(bytes), Some(OpenCall { window, .. })) => {
                        let unread = READ_AHEAD_BYTES.saturating_sub(window.available_permits());
                        window.add_permits(unread.min(bytes as usize));
                    }
                    // The call has already ended.
                    (CallerFrame::Cancel | CallerFrame::Read(_), None) => {}
                }
            }
            for (stage, requests) in requests {
                self.submit(stage, requests);
            }
        }
    }

    /// Queues calls together, so that they can form one batch.
    fn submit(&self, stage: StageIndex, requests: Vec<Request>) {
        match self.registry.dispatcher(StageKey { stage, ..self.key }) {
            Some(dispatcher) => dispatcher.submit_processed(requests, None),
            None => requests
                .into_iter()
                .for_each(|request| request.fail(ErrorCode::UnknownStage)),
        }
    }
}

async fn write_replies(
    mut replies: mpsc::Receiver<(u64, ReplyFrame)>,
    writer: WriteHalf<'_>,
) -> io::Result<()> {
    let mut writer = BufWriter::with_capacity(BUFFER_BYTES, writer);
    let mut ready = Vec::new();
    while replies.recv_many(&mut ready, MAX_WAITING_REPLIES).await > 0 {
        for (number, reply) in ready.drain(..) {
            let (header, body) = reply.encode(number);
            writer.write_all(&header).await?;
            writer.write_all(&body).await?;
        }
        writer.flush().await?;
    }
    Ok(())
}
