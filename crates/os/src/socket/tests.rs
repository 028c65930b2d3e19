//! Tests of the stream, which run on all systems.

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use super::*;
use crate::memory::create_file;

const SMALL_BUFFER_BYTES: usize = 4096;

/// Returns an end that does not block, and one that does.
fn pair(buffer_bytes: usize) -> (MessageSocket, MessageSocket) {
    let (agent, worker) = MessageSocket::stream_pair(buffer_bytes).unwrap();
    rustix::io::ioctl_fionbio(agent.fd(), true).unwrap();
    (agent, MessageSocket::new(worker, true))
}

/// Returns the bytes of a message, and the sizes of its files.
fn content(datagram: Datagram) -> (Vec<u8>, Vec<usize>) {
    let size = |fd: &OwnedFd| {
        assert_eq!(rustix::io::fcntl_getfd(fd), Ok(FdFlags::CLOEXEC));
        rustix::fs::fstat(fd).unwrap().st_size as usize
    };
    (datagram.bytes, datagram.fds.iter().map(size).collect())
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::with_cases(100) })]

    #[test]
    fn messages_keep_their_files_wherever_the_stream_is_cut(
        messages in vec((vec(any::<u8>(), 0..30), vec(1..1000_usize, 0..=MAX_FDS)), 1..6),
        steps in vec((1..20_usize, any::<bool>()), 1..20),
    ) {
        let (agent, worker) = pair(BUFFER_BYTES);
        let (mut steps, mut found) = (steps.into_iter().cycle(), Vec::new());
        let mut read_all = || loop {
            match agent.recv() {
                Ok(datagram) => found.push(content(datagram)),
                Err(errno) => break errno,
            }
        };
        for (bytes, sizes) in &messages {
            let mut files: Vec<_> = sizes.iter().map(|size| create_file(*size).unwrap()).collect();
            let mut frame = [&(bytes.len() as u32).to_le_bytes()[..], &bytes[..]].concat();
            while !frame.is_empty() {
                let (length, reads) = steps.next().unwrap();
                let fds: Vec<_> = files.iter().map(AsFd::as_fd).collect();
                let sent = worker.write(&frame[..length.min(frame.len())], &fds).unwrap();
                frame.drain(..sent);
                // The files are closed while they are on their way.
                files.clear();
                if reads {
                    prop_assert_eq!(read_all(), Errno::AGAIN);
                }
            }
        }
        worker.shut_down();
        prop_assert_eq!(read_all(), Errno::PIPE);
        prop_assert_eq!(found, messages);
    }
}

#[test]
fn long_messages_of_several_threads_do_not_mix() {
    let (agent, worker) = pair(SMALL_BUFFER_BYTES);
    rustix::io::ioctl_fionbio(agent.fd(), false).unwrap();
    let messages: Vec<_> = (0..8).map(|byte| vec![byte; MAX_MESSAGE_BYTES]).collect();
    std::thread::scope(|scope| {
        // If the test fails, closing this end releases the threads.
        let (agent, worker) = (agent, &worker);
        for message in &messages {
            scope.spawn(move || worker.send(message, &[]).unwrap());
        }
        let mut found: Vec<_> = messages.iter().map(|_| agent.recv().unwrap().bytes).collect();
        found.sort();
        assert!(found == messages);
    });
}

#[test]
fn a_full_buffer_takes_no_part_of_a_short_message() {
    let file = create_file(7).unwrap();
    for (buffer_bytes, least) in [(SMALL_BUFFER_BYTES, 1), (BUFFER_BYTES, BUFFERED_MESSAGES)] {
        let (agent, worker) = pair(buffer_bytes);
        let send = || agent.send(&[1; 100], &[file.as_fd()]);
        let count = (0..least + 200).take_while(|_| send().is_ok()).count();
        assert!(count >= least, "{count}");
        if buffer_bytes == SMALL_BUFFER_BYTES {
            assert_eq!(send(), Err(Errno::AGAIN));
        }
        for _ in 0..count {
            assert_eq!(content(worker.recv().unwrap()), (vec![1; 100], vec![7]));
        }
        agent.send(b"next", &[]).unwrap();
        assert_eq!(content(worker.recv().unwrap()), (b"next".to_vec(), vec![]));
    }
}

#[test]
fn half_a_message_closes_the_socket() {
    let (agent, worker) = pair(SMALL_BUFFER_BYTES);
    assert_eq!(agent.send(&vec![1; MAX_MESSAGE_BYTES], &[]), Err(Errno::AGAIN));
    assert_eq!(agent.send(b"next", &[]), Err(Errno::PIPE));
    assert_eq!(worker.recv().unwrap_err(), Errno::PIPE);
}

#[test]
fn a_peer_cannot_exceed_the_limits() {
    let (agent, worker) = pair(BUFFER_BYTES);
    worker.write(b"printed text", &[]).unwrap();
    assert_eq!(agent.recv().unwrap_err(), Errno::MSGSIZE);

    let ((agent, worker), file) = (pair(BUFFER_BYTES), create_file(1).unwrap());
    for _ in 0..2 {
        worker.write(&[1], &[file.as_fd(); MAX_FDS]).unwrap();
    }
    assert_eq!(agent.recv().unwrap_err(), Errno::MSGSIZE);
}
