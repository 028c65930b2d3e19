import { Header } from "../shared/Header";
import { mount } from "../shared/mount";

mount(<Header name="Console" />);
