# The benchmarks, each a target of the top-level Makefile. `make bench` lists the text after ##.

bench-calls: horovod  ## each public call and command against its best peer, the worst ratios first
	$(PYTHON) benchmarks/calls.py

bench-allreduce: horovod  ## all-reduce within a node, against Horovod, mpi4py and gloo
	$(PYTHON) benchmarks/allreduce.py

bench-between-nodes: .venv/stamp-all  ## all-reduce between hosts on shaped links (root)
	$(PYTHON) benchmarks/between_nodes.py

bench-adapter: horovod  ## step time of hpc_dl.torch, horovod.torch and DDP
	$(PYTHON) benchmarks/adapter.py

bench-call-overhead: .venv/stamp-all mock-gpus  ## cost of a small hvd.allreduce_ and of checkpoint.step(), against release 0.3.0
	$(PYTHON) benchmarks/call_overhead.py allreduce
	MOCK_GPU_COMPUTE=0 $(ON_MOCK_GPUS) benchmarks/call_overhead.py checkpoint

bench-objects: .venv/stamp-all  ## time of a signed hvd.broadcast_object of 100 MB, against release 0.5.0
	$(PYTHON) benchmarks/call_overhead.py object --against de5d9704

bench-gpu: $(if $(GPU_PYTHON),,.venv/stamp-all)  ## steps, saves and codecs on real GPUs, against DDP, CUDA graphs and torch's saves
	$(ON_GPUS) -m hpc_dl.cli launch --nproc-per-node gpu benchmarks/gpu.py steps --variants all
	$(ON_GPUS) -m hpc_dl.cli launch --nproc-per-node gpu benchmarks/gpu.py saves
	$(ON_GPUS) -m hpc_dl.cli launch -n 1 benchmarks/gpu.py codecs

bench-host: mock-gpus  ## host time, kernel launches and memory on mock GPUs, against DDP
	MOCK_GPU_COMPUTE=0 $(ON_MOCK_GPUS) benchmarks/host.py

bench-statistics: mock-gpus  ## host time of ResNet-50 with its batch norm statistics, against DDP
	MOCK_GPU_COMPUTE=0 $(ON_MOCK_GPUS) benchmarks/batch_norm.py

bench-startup: .venv/stamp-all  ## time from command to exit of a three-step script, against torchrun
	$(PYTHON) benchmarks/startup.py

bench-rehearse: .venv/stamp-all  ## time of `hpc-dl rehearse` for a small script, against launching it
	$(PYTHON) benchmarks/rehearse.py

bench-compare: .venv/stamp-all  ## time of `hpc-dl compare` for 1,000 runs
	$(PYTHON) benchmarks/compare.py

bench-ddp: .venv/stamp-all  ## step time of DDP over gloo and over the hpc_dl backend
	$(PYTHON) benchmarks/ddp.py

bench-keras: horovod  ## Keras 2 step time, against Horovod and MultiWorkerMirroredStrategy
	$(HPC_DL) launch -n 2 benchmarks/keras_step_time.py

bench-keras-fit: .venv/stamp-all  ## hvd.fit against MultiWorkerMirroredStrategy and DataParallel
	for backend in tensorflow torch jax; do \
	    KERAS_BACKEND=$$backend $(HPC_DL) launch -n 2 benchmarks/keras_fit.py || exit; done

bench-tensorflow-calls: horovod  ## fused all-reduces against grouped ones and Horovod's; host time of the GPU hand-over
	$(HPC_DL) launch -n 2 benchmarks/tensorflow_calls.py

bench-keras-xla: horovod  ## Keras step time with XLA, without it and on JAX, also on slow links (root)
	$(PYTHON) benchmarks/keras_xla.py --rate 1gbit
	$(PYTHON) benchmarks/keras_xla.py --job jax --unbound

bench-keras-overlap: .venv/stamp-all  ## gain from overlapping communication with backward in Keras (root)
	$(PYTHON) benchmarks/keras_overlap.py

bench-overlap: mock-gpus  ## gradients sent during backward, and memory, eager and compiled, against DDP
	$(ON_MOCK_GPUS) -m hpc_dl.cli launch -n 2 benchmarks/overlap.py

bench-compiled: .venv/stamp-all  ## step and CPU time of a transformer on two hosts, eager and compiled, against DDP (root)
	$(PYTHON) benchmarks/compiled.py --eager --rounds 15
	$(PYTHON) benchmarks/compiled.py

bench-scale: .venv/stamp-all  ## cost of each phase of a job at 64, 512 and 8,192 simulated ranks
	$(PYTHON) benchmarks/scaling.py

bench-checkpoint: .venv/stamp-all  ## training stall and write time of a checkpoint
	$(PYTHON) benchmarks/checkpoint.py

bench-slow-file-system: mock-gpus  ## a step that saves to a slow file system on mock GPUs, against async_save
	$(ON_MOCK_GPUS) -m hpc_dl.cli launch -n 2 benchmarks/slow_file_system.py

bench-elastic: horovod  ## work lost in a rank failure, against restarts and Horovod
	$(PYTHON) benchmarks/elastic.py

bench-stopping: .venv/stamp-all  ## steps lost when Slurm stops a job, against signal handlers under sbatch (root)
	$(PYTHON) benchmarks/stopping.py

bench-spare-nodes: .venv/stamp-all  ## seconds from a node's death to the next step, with a spare and with a requeue (root)
	$(PYTHON) benchmarks/spare_nodes.py

bench-compress: .venv/stamp-all  ## throughput of the compression kernels
	$(PYTHON) benchmarks/compress.py
	$(PYTHON) benchmarks/compress.py --wire

bench-throttled: horovod  ## step time on slow links, with and without compression (root)
	$(PYTHON) benchmarks/throttled.py --picture docs/pictures/throttled.png

bench-break-even: .venv/stamp-all  ## the link speeds below which the recommended compressors shorten a step (root)
	$(PYTHON) benchmarks/throttled.py --hosts 2 --side 848 --rounds 3 \
	    $(addprefix --peer ,none bf16 fp8 int8 eden) $(addprefix --rate ,500mbit 1gbit 2gbit 5gbit 10gbit)

bench-equal-loss: .venv/stamp-all  ## test loss against bytes on the wire, and time to a loss on a slow link (root)
	$(PYTHON) benchmarks/equal_loss.py --task text --task text-muon --task digits --picture docs/pictures/equal-loss.png
	$(PYTHON) benchmarks/equal_loss.py --task classifier --task classifier-0.01 --task classifier-0.001 --task rare-classes
	$(PYTHON) benchmarks/equal_loss.py --workers 8 --workers 32
	$(PYTHON) benchmarks/equal_loss.py --time
	$(PYTHON) benchmarks/equal_loss.py --time --rate 100mbit --rate 1gbit

bench-traffic: .venv/stamp-all  ## bytes that compressors and strategies send on 8, 64 and 512 workers
	$(PYTHON) benchmarks/traffic.py

bench-strategies: .venv/stamp-all  ## time to a target loss, with and without a straggler
	$(PYTHON) benchmarks/strategies.py --picture docs/pictures/strategies.png

bench-parameter-server: .venv/stamp-all  ## push and pull throughput
	$(HPC_DL) launch -n 2 benchmarks/parameter_server.py

bench-placement: .venv/stamp-all  ## shards moved when parameter servers are added or removed
	$(PYTHON) benchmarks/placement.py

bench-sharding: .venv/stamp-all  ## memory and step time of ZeRO, against ZeroRedundancyOptimizer and FSDP2
	$(PYTHON) benchmarks/sharding.py

bench-sharded-nodes: .venv/stamp-all  ## traffic between nodes under HSDP (root)
	$(PYTHON) benchmarks/sharded_nodes.py

bench-mesh: .venv/stamp-all  ## hvd.parallelize: accuracy on 4 and 8 ranks, memory, step time, a 70B layout
	$(PYTHON) benchmarks/fine_tuning.py
	$(PYTHON) -m pytest --ranks=4,8 --device=cpu --comm=torch -s -k three_steps \
	    tests/parallel/test_torch_mesh_models.py
	HPC_DL_TEST_DEVICE_COUNT=8 $(PYTHON) -m pytest --suite=all --ranks=4,8 --device=sim -s -k three_steps \
	    tests/parallel/test_torch_mesh_models.py
	$(HPC_DL) launch -n 2 benchmarks/mesh.py load
	$(HPC_DL) launch -n 2 benchmarks/mesh.py step
	$(PYTHON) benchmarks/mesh.py meta
	$(PYTHON) benchmarks/planned_memory.py

bench-pipeline: .venv/stamp-all  ## pipeline bubble, against the theoretical one
	$(HPC_DL) launch -n 4 benchmarks/pipeline.py

bench-memory-limit: .venv/stamp-all  ## train a model that is too large for one process
	$(PYTHON) benchmarks/memory_limit.py

bench-prediction: .venv/stamp-all  ## predicted against measured step times on 2, 4 and 8 hosts (root)
	$(PYTHON) benchmarks/prediction.py

bench-step-times: .venv/stamp-all  ## overhead of the step time breakdown
	$(PYTHON) benchmarks/step_times.py

bench-slow-ranks: .venv/stamp-all  ## straggler detection for slow data, CPUs and links (root)
	$(PYTHON) benchmarks/slow_ranks.py

bench-balance: .venv/stamp-all  ## time to a target loss with dynamic batch sizes and a straggler
	$(PYTHON) benchmarks/balance.py

bench-sizes: .venv/stamp-all  ## waiting and step time with samples of different sizes, against DistributedSampler
	$(PYTHON) benchmarks/sizes.py

bench-health: .venv/stamp-all  ## hang diagnosis, rollback, preflight and goodput (root)
	$(PYTHON) benchmarks/health/hangs.py
	$(PYTHON) benchmarks/health/divergence.py
	$(PYTHON) benchmarks/health/preflight.py
	$(PYTHON) benchmarks/health/goodput.py

bench-loader: .venv/stamp-all  ## batches/s of hvd.DataLoader, against torch's
	$(PYTHON) benchmarks/loader.py

bench-prepared: .venv/stamp-all  ## an epoch of a prepared loader, against DistributedSampler
	$(PYTHON) -m hpc_dl.cli launch -n 2 benchmarks/prepared_loader.py

bench-inference: .venv/stamp-all  ## samples/s and memory of hvd.predict, against a plain loop and Accelerate
	$(HPC_DL) launch -n 2 benchmarks/inference.py

bench-data: .venv/stamp-all  ## images/s of packed data, against directories, WebDataset, Streaming and tf.data
	$(PYTHON) benchmarks/data.py

bench-staging: .venv/stamp-all  ## start-up and epoch times on Slurm, with and without staging (root)
	$(PYTHON) benchmarks/staging.py

bench-muon: .venv/stamp-all  ## the step of Muon on a mesh, against that of torch on the same DTensors
	$(HPC_DL) launch -n 2 benchmarks/muon.py

bench-horovod-nccl: mock-horovod mock-tensorflow-horovod  ## PyTorch and TensorFlow over Horovod's NCCL on mock GPUs; UNPATCHED=DIR adds another build
	$(ON_MOCK_GPUS) benchmarks/horovod_nccl.py $(if $(UNPATCHED),--unpatched "$(UNPATCHED)")
	$(TENSORFLOW_MOCK)/run.sh $(CUDA_PYTHON) benchmarks/tensorflow_gpu.py
