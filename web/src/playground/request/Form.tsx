import { useId } from "react";
import { write } from "../values/value";
import { plain, type Field, type Input, type Inputs } from "./fields";
import { FileInput } from "./FileInput";

/** If a form has more optional fields, they are folded. */
const MAX_OPTIONAL = 3;
/** If a nested object has more fields, their list is folded. */
const MAX_MEMBERS = 6;

export function Form({
  fields,
  inputs,
  onChange,
}: {
  fields: Field[];
  inputs: Inputs;
  onChange: (inputs: Inputs) => void;
}) {
  const show = (field: Field) => (
    <Row
      key={field.name}
      field={field}
      input={inputs.get(field.name) ?? field.initial}
      onChange={(input) => onChange(new Map(inputs).set(field.name, input))}
    />
  );
  const required = fields.filter((field) => field.isRequired);
  const optional = fields.filter((field) => !field.isRequired);
  return (
    <>
      {required.map(show)}
      {required.length && optional.length > MAX_OPTIONAL ? (
        <details>
          <summary>{optional.length} optional fields</summary>
          <div className="stack">{optional.map(show)}</div>
        </details>
      ) : (
        optional.map(show)
      )}
    </>
  );
}

interface RowProps {
  field: Field;
  input: Input;
  onChange: (input: Input) => void;
}

function Row(props: RowProps) {
  const id = useId();
  const { name, hint, description, members } = props.field;
  return (
    <div className="field">
      <div className="row">
        <label htmlFor={id}>{name}</label>
        <span id={`${id}hint`} className="muted small">
          {hint}
        </span>
      </div>
      <Control id={id} {...props} />
      <p id={`${id}text`} className="muted small" hidden={!description}>
        {description}
      </p>
      {members.length > 0 && (
        <details className="muted small" open={members.length <= MAX_MEMBERS}>
          <summary>Fields of {name}</summary>
          {members.map((member) => (
            <p key={member.path}>
              <code>{name + member.path}</code>: {member.hint}
            </p>
          ))}
        </details>
      )}
    </div>
  );
}

function Control({ id, field, input, onChange }: RowProps & { id: string }) {
  const { name, kind, choices, isRequired, placeholder } = field;
  if (kind === "file" || kind === "files") {
    return (
      <FileInput
        id={id}
        label={name}
        files={typeof input === "string" ? [] : input}
        isMultiple={kind === "files"}
        onChange={onChange}
      />
    );
  }
  const common = {
    id,
    value: typeof input === "string" ? input : "",
    "aria-describedby": `${id}hint ${id}text`,
    onChange: (event: { target: { value: string } }) => onChange(event.target.value),
  };
  if (kind === "number") return <input autoComplete="off" placeholder={placeholder} {...common} />;
  if (kind !== "choice")
    return (
      <textarea className={kind === "json" ? "mono" : kind} spellCheck={false} placeholder={placeholder} {...common} />
    );
  return (
    <select {...common}>
      {!isRequired && <option value="">{placeholder ? `default (${placeholder})` : "default"}</option>}
      {choices.map((choice, index) => (
        <option key={index} value={write(choice)}>
          {plain(choice)}
        </option>
      ))}
    </select>
  );
}
