import { mount } from "../shared/mount";
import { App } from "./App";
import "./layout.css";
import "./request/request.css";
import "./response/response.css";
import "./chat/chat.css";

mount(<App />);
