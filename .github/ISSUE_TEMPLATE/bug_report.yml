name: Bug report
description: Warren does not behave as documented.
labels: [bug]
body:
  - type: markdown
    attributes:
      value: >
        Do not report vulnerabilities here. Use **Security**, then **Report a vulnerability**.
        Remove keys, tokens and internal host names from everything that you paste.
  - type: textarea
    id: problem
    attributes:
      label: What happened, and what did you expect?
    validations:
      required: true
  - type: textarea
    id: steps
    attributes:
      label: Steps to reproduce
    validations:
      required: true
  - type: input
    id: version
    attributes:
      label: Version
      description: The output of `warren version`, on the gateway and on the agents.
    validations:
      required: true
  - type: textarea
    id: environment
    attributes:
      label: Environment
      description: Operating system, installation method, number of gateways and agents, and any proxy between them.
  - type: textarea
    id: logs
    attributes:
      label: Logs
      description: Relevant log lines and, for an agent problem, the output of `warren doctor`.
      render: text
