# Gives each agent a GPU. The host needs the NVIDIA container toolkit.
#   docker-compose -f docker-compose.yml -f docker-compose.gpu.yml up -d
# If you have a docker-compose.override.yml, add it with a third -f, because Compose then reads only the named files.
# The agents get their own image with a compiler, which Triton and `torch.compile` run.
# The toolkit provides the driver. Install the CUDA libraries with the Python packages of your services, or use your own
# image (MOSEC_AGENT_IMAGE). If the host has one GPU, start only one agent: `--scale agent-2=0`.
x-gpu: &gpu
  driver: nvidia
  capabilities: [gpu, compute, utility]

x-agent: &agent
  build:
    context: .
    args:
      AGENT_PACKAGES: g++ ${MOSEC_AGENT_PACKAGES:-}

services:
  agent-1:
    <<: *agent
    image: mosec.invalid/agent-1:${MOSEC_VERSION:-0.5.0}-gpu
    deploy:
      resources:
        reservations:
          devices:
            - {<<: *gpu, device_ids: ["${MOSEC_AGENT_1_GPU:-0}"]}
  agent-2:
    <<: *agent
    image: mosec.invalid/agent-2:${MOSEC_VERSION:-0.5.0}-gpu
    deploy:
      resources:
        reservations:
          devices:
            - {<<: *gpu, device_ids: ["${MOSEC_AGENT_2_GPU:-1}"]}
