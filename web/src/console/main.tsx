import { mount } from "../shared/mount";
import "./app.css";
import "./widgets/widgets.css";
import { App } from "./App";
import { takeTokenFromAddress } from "./data/token";

addEventListener("hashchange", takeTokenFromAddress);
takeTokenFromAddress();
mount(<App />);
