"""A field of the request selects the callee."""

from mosec import Handle, Runtime, Server, Worker


class Miles(Worker):
    def forward(self, amount: int) -> str:
        return f"{amount * 1609} m"


class Pounds(Worker):
    def forward(self, amount: int) -> str:
        return f"{amount * 454} g"


class Convert(Worker):
    def __init__(self, miles: Handle, pounds: Handle) -> None:
        self.miles = miles
        self.pounds = pounds

    async def forward(self, data: dict) -> str:
        if data["unit"] == "mi":
            return await self.miles(data["amount"])
        if data["unit"] == "lb":
            return await self.pounds(data["amount"])
        return "unknown unit"


server = Server()
server.append_worker(Convert, calls={"miles": Runtime(Miles), "pounds": Runtime(Pounds)})

if __name__ == "__main__":
    server.run()
