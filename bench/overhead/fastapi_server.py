"""Serves `echo`, `upload` or `transfer` with FastAPI and uvicorn in one process.

The responses are the same as those of the scripts in bench/services.
"""

import argparse

import uvicorn
from fastapi import FastAPI, Request, Response
from fastapi.responses import JSONResponse


async def echo(request: Request) -> Response:
    return JSONResponse(await request.json())


async def upload(request: Request) -> list[int]:
    body = await request.body()
    return [len(body), body[-1]]


async def transfer(request: Request) -> Response:
    return Response(await request.body(), media_type="application/octet-stream")


SERVICES = {"echo": echo, "upload": upload, "transfer": transfer}

if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("service", choices=SERVICES)
    parser.add_argument("--host", default="127.0.0.1")
    parser.add_argument("--port", type=int, required=True)
    options = parser.parse_args()
    app = FastAPI()
    app.post("/inference")(SERVICES[options.service])
    uvicorn.run(app, host=options.host, port=options.port, access_log=False)  # the other servers write none
