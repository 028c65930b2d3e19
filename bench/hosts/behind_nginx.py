"""Serves a script with MOSEC in another network namespace, behind nginx. Runs until SIGTERM.

One nginx accepts the requests of clients. MOSEC has no TLS, so a second one on its host decrypts them.
"""

import argparse
import contextlib
import signal
import subprocess
import tempfile
from pathlib import Path

import kit
from cluster import add_namespace

# Connections stay open, and bodies stay in memory. The cipher is that of the cluster. Only root exists in the user
# namespace of the benchmark.
CONFIG = """
daemon off;
master_process off;
user root;
pid {name}.pid;
events {{ worker_connections 1024; }}
http {{
    access_log off;
    client_body_temp_path body;
    proxy_temp_path proxy;
    fastcgi_temp_path fastcgi;
    scgi_temp_path scgi;
    uwsgi_temp_path uwsgi;
    keepalive_requests 1000000000;
    keepalive_timeout 1h;
    proxy_ignore_client_abort on;  # otherwise, the end of each turn closes the TLS connections
    client_max_body_size 2m;
    client_body_buffer_size {buffer};
    proxy_request_buffering {buffering};
    proxy_max_temp_file_size 0;
    proxy_http_version 1.1;
    proxy_set_header Connection "";
    ssl_certificate certificate.pem;
    ssl_certificate_key key.pem;
    ssl_protocols TLSv1.3;
    ssl_conf_command Ciphersuites TLS_AES_128_GCM_SHA256;
    proxy_ssl_protocols TLSv1.3;
    upstream next {{
        server {upstream};
        keepalive 256;
        keepalive_timeout 1h;
        keepalive_requests 1000000000;
    }}
    server {{
        listen {listen};
        location / {{ proxy_pass {scheme}://next; }}
    }}
}}
"""
CREATE_CERTIFICATE = "openssl req -x509 -newkey ed25519 -nodes -subj /CN=node -keyout key.pem -out certificate.pem"
# Otherwise, glibc returns the memory of large bodies to the kernel after each request.
KEEP_MEMORY = ["env", f"MALLOC_MMAP_THRESHOLD_={16 << 20}", f"MALLOC_TRIM_THRESHOLD_={256 << 20}"]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("python", help="interpreter with MOSEC from PyPI")
    parser.add_argument("script")
    parser.add_argument("--port", type=int, required=True)
    parser.add_argument("--mtu", type=int, required=True)
    parser.add_argument("--stream", metavar="SIZE", help="forward bodies while they arrive, in pieces such as 256k")
    options = parser.parse_args()
    port = options.port
    bodies = {"buffering": "off" if options.stream else "on", "buffer": options.stream or "2m"}
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with contextlib.suppress(KeyboardInterrupt), tempfile.TemporaryDirectory() as directory, kit.Cluster() as processes:
        subprocess.run(CREATE_CERTIFICATE.split(), cwd=directory, check=True)
        _, node, enter = add_namespace(processes, options.mtu)
        mosec = [options.python, options.script, "--address=127.0.0.1", f"--port={port}"]
        commands = {"mosec": [*enter, *KEEP_MEMORY, *mosec]}
        for name, launcher, listen, scheme, upstream in [
            ("node", enter, f"{node}:{port} ssl", "http", f"127.0.0.1:{port}"),
            ("front", [], f"127.0.0.1:{port}", "https", f"{node}:{port}"),
        ]:
            config = Path(directory, f"{name}.conf")
            config.write_text(CONFIG.format(name=name, listen=listen, scheme=scheme, upstream=upstream, **bodies))
            commands[name] = [*launcher, *KEEP_MEMORY, "nginx", "-e", "stderr", "-p", directory, "-c", str(config)]
        for name, command in commands.items():
            processes.spawn(name, *command, stdout=None, stderr=None)
        signal.pause()


if __name__ == "__main__":
    main()
